"""The notices that a trainer sends, each with its remedy. Imports no torch."""

from collections.abc import Callable
from typing import NamedTuple

from peer.advice import Advice, change_setting, successor
from peer.config.toml_text import toml_key
from peer.status.script_flaws import SCRIPT_FLAWS


class Topic(NamedTuple):
    """A notice without its cause."""

    name: str
    do: str | Advice
    is_of_column: bool = False  # the trainer compares the columns again when it has new data


NoticeHook = Callable[[Topic | str, str], None]
"""Takes a notice and its cause, or an event for the log and its detail. An empty cause ends the notice."""

SCRIPT_FITTED = "script_fitted"  # the log event for a choice that follows from a training script

FROZEN = Topic("personal layers", successor().within("To train them, continue in {}."))
GPU_NOT_USED = Topic(
    "GPU", 'Restart the device after a repair, or set train.device = "cpu". `murmuration doctor` checks the GPU.'
)
CUT_VALUES = Topic(
    "half precision",
    "Start again with `murmuration swarm new`, which sends small tensors exactly. For values that grow "
    "during training, add `--set method.codec=identity`.",
)
MISSED = Topic("Flower client", "The swarm has continued without it. This notice ends at the next start.")
ASSUMED_BATCHES = Topic(
    "batches",
    change_setting("method.batch_size", "N").within(
        "Pass batch_size=N to murmuration.join. With rounds.total or in an older swarm, use {}."
    ),
)
DOUBTED_SCORE = Topic(
    "score", "Pass higher_is_better=False or True to murmuration.join. Until then, versions have the newest model."
)
UNMIXED = Topic(
    "unmixed parameters",
    "Pass all modules, as in join([encoder, head], ...), in a new swarm. List a personal one in `keep`.",
)
LEFT_AFTER_RETURN = Topic(
    "early end",
    "Going back resets only the objects in `keep`. If a counter or an iterator has ended the loop, list it there.",
)
FAILED_AFTER_RETURN = Topic(
    "repeated epochs",
    "Store results by epoch, as in scores[epoch] = value. A swarm with rounds.repeats = 0 repeats no epoch.",
)
LATER_JOIN = Topic(
    "second join",
    "Pass all modules to one call, and train all phases inside its block. Each fold needs a swarm of its own.",
)
LOCAL_AVERAGE = Topic("moving average", "Pass it to murmuration.join as `average=...`, so that it follows the swarm.")
SECOND_ITERATE = Topic("optimizer", "Use an optimizer without one, such as AdamW with a schedule.")
UNLIKE_STATISTICS = Topic("statistics", SCRIPT_FLAWS["unlike statistics"].remedy)
UNMIXED_STATISTICS = Topic("unmixed statistics", SCRIPT_FLAWS["unmixed statistics"].remedy)
NOT_FROZEN = Topic("frozen statistics", "Remove that argument.")
CANNOT_FREEZE = Topic(NOT_FROZEN.name, "Remove that argument, or replace BatchNorm by GroupNorm.")
RISKY_GROWTH = Topic("long rounds", change_setting("method.max_growth", "0").within("To mix after each epoch, use {}."))
BEHIND = Topic("behind", "Loop over `swarm.epochs(N)` or `swarm.range(N)`, which skip what the site has missed.")
SCHEDULE_BEHIND = Topic("schedule", "List each scheduler in `keep`, and step it after each step or after each epoch.")
REPEATED_SCORE = Topic("plateau", "Step it only when `swarm.round` has changed, or raise its patience.")
NO_LONGER_TRAINED = Topic(
    "trained parameters",
    "A restart skips a line such as `if epoch == 2`. Make all optimizers before `join`, list them in `keep`, and "
    "choose one in each epoch, as by `if epoch >= 2`.",
)
SHARED_BUFFERS = Topic(
    "shared buffers",
    "Ignore this if they are random. Compute a scale with murmuration.pooled_mean_std. To keep a buffer local, use "
    "register_buffer(..., persistent=False) in a new swarm.",
)
SHARED_LOSS = Topic(
    "shared loss", successor("--newest-edition").within("If they depend on a site's data, keep them local in {}.")
)
UNLIKE_MASKS = Topic(
    "pruning masks",
    "Ignore this if the share is right. Otherwise prune by `l1_unstructured`, or by one seed at all sites.",
)
LATE_PRUNING = Topic(
    "pruning", "Prune after the `with` block, or call `prune.identity` before `join` and train in a new swarm."
)
LATE_QUANTIZERS = Topic(
    "quantization",
    "Prepare the model and run one forward pass before `join`, pass that model, and train in a new swarm.",
)
FAILED_METRICS = Topic(
    "metrics",
    "The log has the traceback, and the next start tries again. A changed script trains again, unless it only "
    "measures; see docs/training/scripts.md#metrics-and-tests.",
)
UNPUBLISHED_METRICS = Topic("further metrics", "Return only numbers, at most 24, and give them short names.")
SPENT_BUDGET = Topic(
    "privacy budget",
    "Steps that a stop or a crash has undone also pay. If the loop has more epochs than make_private, correct that in "
    "a new job or swarm.",
)
UNUSABLE_RECORDS = Topic(
    "unusable records",
    "Look for missing values in the data, or lower the learning rate. Only this site has this notice.",
)
NO_GUARANTEE = Topic("no guarantee", "For real records, use a new swarm or job with --epsilon.")
EARLIER_SCHEDULER = Topic("scheduler", "Make it after that call, with the length of the loader that the call returns.")
UNCOMPARED_BUFFERS = Topic(
    "local buffers", "Ignore this if they are public constants. Give random ones a seed, and fit none to the records."
)
EARLIER_PLAN = Topic("privacy plan", "To train with the new settings, use a new job or swarm.")
SMALL_DISK = Topic("small disk", "Make room on it, or lower store.keep in peer.toml.")
SWINGS = Topic("swing", SCRIPT_FLAWS["swings"].remedy)
FAR_WORSE = Topic("worse than own", SCRIPT_FLAWS["far worse"].remedy)
UNFITTED_SCRIPT = Topic(
    "script settings",
    "A swarm from `murmuration swarm new` learns better on unlike sites; see docs/training/scripts.md.",
)

LEAVE_OUT = "Training goes on. If this site lacks the values, mark them as missing in peer.toml, under [data]"
CONVERT = "Ignore this if all sites use one unit. If this site has another, convert it in peer.toml, under [data]"


def other_unit(column: str) -> Topic:
    """Return the topic for a column that is far from the swarm's mean."""
    return Topic(column, f'{CONVERT}: columns = {{ {toml_key(column)} = "NAME * FACTOR" }}.', is_of_column=True)


def not_measured(column: str) -> Topic:
    """Return the topic for a column with one value, which is far from the swarm's mean."""
    return Topic(column, f'{LEAVE_OUT}: columns = {{ {toml_key(column)} = "" }}.', is_of_column=True)
