"""File names in a device's state folder that several packages share."""

HISTORY_FILE = "history.jsonl"
TICKET_BOOK_FILE = "tickets.json"
BANNED_FOUNDERS_FILE = "banned-founders"
ALLOW_LIST_FILE = "allow-list"
RESTORED_FILE = "restored-statements"
FLOWER_STATE_FILE = "flower-state"
POOLED_FILE = "pooled"

# In the folder of snapshots: the personal layers of a restored device (`peer.store.personal_layers`).
PERSONAL_FILE = "personal-layers"

# In the folder of snapshots: the side of each sample (`peer.train.data.saved_split`).
SPLIT_FILE = "split"
SKETCHES_FILE = "split-sketches"

# In the folder of snapshots: the facts that the next data is compared with (`peer.train.oracles.data_changes`).
SUMMARY_FILE = "data-summary"

# In the folder of snapshots: the persons behind earlier figures (`peer.train.oracles.releases`).
HELD_OUT_RELEASES = "released-held-out"
TRAINING_RELEASES = "released-training"
