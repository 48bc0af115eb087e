"""The sentence of each log event, for people. The log has it in the field `says`.

A sentence states what happened, and then what to do, if anything. The event's other fields name the file or the device,
and have the details. Programs rely on the names of events, so only a sentence may change. Events of the level `debug`
need none. `tests/test_messages.py` compares this table with the source.
"""

_CHECK_DISK = "If this happens again, check the disk."
_RETRIED = "The device tries again."
_IGNORED = "Nothing needs to be done."
_STRANGER = "Another device sent a request or an answer that was invalid or late. " + _IGNORED

_DAEMON = {
    "daemon_started": "This device has started.",
    "stopping": "This device was asked to stop.",
    "run_done": "This device's run has ended.",
    "no_consent_to_code": "This device does not train until you allow the swarm's Python file to run.",
    "key_is_free": "The other device with this device's key has stopped, so this one continues.",
    "settings_changed": "A founder has changed the swarm's settings, and this device now uses the new values.",
    "rules_changed": "This swarm now trains by the rules of new swarms. Update all its devices together.",
    "setting_unused": "A setting of the swarm has no effect under its protocol.",
    "training_held_back": "Training is paused.",
    "training_goes_on": "The pause is over, and training continues.",
    "notice_ended": "This problem is over.",
}

_JOBS = {
    "job_received": "A founder has submitted a job.",
    "job_unreadable": "This site declines a job that it cannot read. If its founder has a newer release, update.",
    "job_approved": "This site may run a job.",
    "job_declined": "This site does not run a job.",
    "job_started": "This site starts or resumes a job.",
    "job_stopped": "This site no longer runs a job.",
    "job_failed": "A job has failed at this site.",
    "job_ended": "A job has ended at all sites.",
    "job_progress_not_saved": "The curves of a job's sites could not be written. The job goes on.",
    "job_removed": "The operator has deleted a job's folder.",
    "job_step_failed": "A step for a job has failed. " + _RETRIED,
}

_TRAINING = {
    "trainer_ready": "The model and the data are loaded.",
    "pooled_value_offered": "The script pools a value, so all members can now read this content.",
    "pooled_result": "The script gets the swarm's fixed result, which has the data of these sites.",
    "trainer_output": "The trainer printed a line.",
    "trainer_failed": "Training has failed. `murmuration doctor` shows the remedy.",
    "trainer_traceback": "Training has failed at this place in the code. Send this line to the author of the task.",
    "trainer_silent": "A step of training takes unusually long. The device keeps waiting for it.",
    "stop_waits_for_the_trainer": "The device stops when the model is saved.",
    "stopped_unsaved": "The device stopped before the model was saved. The next start repeats the latest rounds.",
    "privacy_ledger_missing": "The privacy budget counts as spent, as after a restore. The device only mixes.",
    "training_diverged": "Training gave invalid numbers, so this round was undone. If this happens again, "
    "lower the learning rate (method.step.lr).",
    "round": "A round is done.",
    "round_without_exchange": "A round is done. The schedule has no exchange in it.",
    "round_members": "These members took part in a round.",
    "trained": "This device has trained in its turn.",
    "averaged": "This device has averaged the models of a round.",
    "learning_done": "All rounds are done. `murmuration export` writes the model.",
    "version_agreed": "The members have agreed on a version. `murmuration report` describes it.",
    "version_provisional": "The online members have made a provisional version, because they are no majority.",
    "whole_model_not_kept": "The last model that all sites have trained was not saved on this device.",
    "version_serves_badly": "The newest version has not learned this site's data well, so the swarm trains again.",
    "version_rolled_back": "A founder's order or a ban has taken the swarm back to an earlier version.",
    "versions_set_aside": "This device has taken the majority's versions, which contradict those that it had.",
    "version_loaded": "This device continues from the current version.",
    "version_step_failed": "A step towards a version has failed. " + _RETRIED,
    "model_not_in_version": "A member's model is missing or invalid, so the version is merged without it.",
    "begins_with_initial_model": "No newer model was found, so this device begins with the initial one.",
    "begins_with_newest_model": "This device begins with the swarm's newest model.",
    "goes_on_with_newest_model": "This device continues with its newest saved model.",
    "data_changed": "The data has changed, so the device tries it again.",
    "data_changed_while_loading": "The data changed while it was loaded, so it is loaded again.",
    "data_loaded": "The data is loaded.",
    "micro_batch": "Each batch is computed in parts, as train.micro_batch demands.",
    "gpu_not_used": "A GPU does not work, so training uses the next one or the CPU. `murmuration doctor` checks it.",
    "memory_short": "Memory is short, so each batch is computed in smaller parts.",
    "measured_in_parts": "The test set is large, so the result is a mean over its parts.",
    "mixing_is_slower": "Mixing takes longer on this machine than it could. The results are the same.",
    "not_trained": "A part of the model is not trained. To train all of it, change method.selector.",
    "frozen_weights_changed": "Training has changed frozen weights. They are saved, but members do not mix them.",
    "models_far_apart": "The models of the devices differ too much. All scripts must begin with the same weights.",
    "script_loop_ended": "The training script has finished its loop.",
    "start_chosen": "The sites began with different random weights, so all continue from the model of one site.",
    "start_kept": "The script keeps its first weights, which seem to be trained. Other sites may have different ones.",
    "start_not_fetched": "No member has sent the swarm's first weights, so the script begins with its own.",
    "script_failed": "The training script has failed after its loop. The next start repeats its last lines.",
    "measuring_failed": "The script's `evaluate` or `test` has failed on a version, so this site lacks those metrics.",
    "only_measuring": "This site takes no part in the training. It waits for each version, and measures it.",
    "version_measured": "This site has measured a version.",
    "evaluate_failed": "The script's `evaluate` has failed after its last line, so this site judges no further model.",
    "script_restarts": "The training script is far from the swarm's position, and starts again there.",
    "sites_missing": "Training waits for sites that its run needs.",
    "wait_ended": "Training no longer waits for a missing site.",
    "sites_released": "The run goes on without these sites, and does not wait for them again.",
    "round_rejoined": "This site has taken the last mixed model from another one, and does the open round again.",
    "script_goes_back": "Other sites are far behind, so the training script repeats its epochs since their position.",
    "script_fitted": "The rounds follow the training script.",
    "script_turns_off": "This script does not get a feature that the swarm has asked for.",
    "script_changed": "The training script has changed, so it has a new optimizer and the saved model.",
    "script_lines_cut": "The stop has cut the lines after a call of swarm.step. The next start may skip their rest.",
    "script_rates_restored": "The restarted script continues with its saved rates, so no factor applies twice.",
    "run_begun": "The script trains in a new run, which continues the saved model and leads to a new version.",
    "run_rejoined": "Other sites are in the middle of a run, so the changed script continues at their position.",
    "script_not_resumed": "The saved state of the training script is unusable, so the script begins at step 0.",
}

_EXCHANGES = {
    "too_few_to_mix": "Too few models arrived for the mixing rule, so nothing was mixed. Start more devices.",
    "mixing_without_neighbours": "Mixing failed, so this round keeps the local model.",
    "fetch_failed": "A member's model did not arrive. Training continues.",
    "provider_busy": "A device that has the file is busy, so the download waits.",
    "provider_failed": "A device did not deliver a file. Other devices that have it are tried.",
    "answer_without_request": "A message to a member was dropped because of a bug. Please report this line.",
    "copy_strayed": "The local copy of a neighbour's model is outdated, so the whole model is downloaded again.",
    "copy_not_followed": "The local copy of a neighbour's model was not updated, so this round leaves it out.",
    "exchange_abandoned": "An exchange with a member was cancelled. Training continues.",
    "exchange_lost": "The result of one exchange cannot be read, and is left out. " + _CHECK_DISK,
    "exchanges_forgotten": "The list of unfinished exchanges is lost. Training continues without them.",
    "share_lost": "A received part of a model cannot be read, and is left out. " + _CHECK_DISK,
    "nothing_given": "This device sent no model in this round. It tries again in the next one.",
    "graph_fitted": "The method was adapted to the current members.",
    "graph_not_fitted": "The method could not be adapted to the current members. It keeps its earlier parameters.",
    "graph_stays_as_it_was": "The swarm's graph does not fit the current members, so the neighbours stay the same. "
    "A founder can choose another topology.",
    "profile_published": "The members now know the most frequent classes of this device.",
    "profiles_changed": "This device has new information on the most frequent classes of the members.",
    "last_exchange_model_given": "This device has prepared its masked model for the secret merge.",
    "last_exchange_settled": "The members have agreed on the models of the final merge.",
    "too_many_for_a_group": "The swarm has too many members for a final merge, so each device keeps its model.",
    "newest_model_not_fetched": "A member's newest model could not be downloaded. Other members are tried.",
    "newest_model_refused": "A member's newest model failed the checks, and was deleted. Other members are tried.",
    "no_dht_to_begin_from": "This device cannot look for the swarm's newest model. To allow it, set discovery.dht.",
    "gain_not_measured": "The comparison with the best model of this site alone has failed. It is tried again later.",
    "data_changed_sharply": "The reloaded data differs sharply from the earlier data.",
    "alone_model_not_measured": "A model that a member trained alone was not measured, so its gain may be missing.",
}

_MEMBERS = {
    "newcomer_admitted": "A new device has joined the swarm.",
    "swarm_full": "A device tried to join, but the swarm is full. A founder can raise the limit with "
    "`murmuration swarm set limits.max_members NUMBER`.",
    "newcomer_refused": "A device tried to join, and was rejected. If it should join, give it a new ticket.",
    "member_expelled": "A device is no longer a member, so its link is closed.",
    "not_let_in": "A member rejects this device. If no link remains, `murmuration doctor` shows the remedy.",
    "door_key_taken": "The members find each other with a new key, and this device has received it.",
    "key_used_twice": "Two devices use the same key, so the one that started later is rejected. If it is a copy, "
    "run `murmuration join TICKET --new-key` there.",
    "this_device_is_banned": "This device is banned permanently. `murmuration join TICKET --new-key` admits it again.",
    "link_up": "A member is connected.",
    "link_down": "A member is no longer connected.",
    "link_replaced": "A member has reconnected.",
    "link_moved": "The link to a member now takes another path.",
    "link_fault": "A link to another device failed, or was rejected. If a member stays offline, compare its version "
    "and its swarm.toml with this device's.",
    "peer_misbehaved": "A member sent an invalid message or model, which was rejected. If this happens again, "
    "contact its owner.",
    "message_too_long": "A message to a member was dropped because of a bug. Please report this line.",
}

_NETWORK = {
    "reachability": "This device has checked whether others can reach it. `murmuration doctor` explains the result.",
    "addresses_changed": "This device has new addresses.",
    "interfaces_changed": "This machine's network has changed.",
    "direct_path": "A direct connection to another device now replaces the relay.",
    "ports_mapped": "The router forwards a port to this device.",
    "port_not_mapped": "The router does not forward a port by itself. `murmuration doctor` shows whether that matters.",
    "port_not_given_back": "The router did not confirm the end of a port forwarding. It expires by itself.",
    "relay_lost": "The connection to a relay has ended. The device looks for another one.",
    "relay_refused": "A relay has rejected this device. Others are tried.",
    "websocket_failed": "A member cannot be reached by WebSocket. " + _RETRIED,
    "certificate_not_renewed": "The new certificate is unusable, so the old one stays in use. Correct the files.",
    "relay_unreachable": "A relay does not answer. Others are tried.",
    "public_relay": "Members can now reach this device through a relay of the public network.",
    "public_relays_full": "No relay of the public network has a free place. The device tries again in a few minutes.",
    "note_written": "This device has stored its encrypted address in the public network.",
    "note_unreadable": "A member's address in the public network cannot be read. The search continues.",
    "no_mdns": "Members in the local network are not found automatically. Tickets and known addresses still work.",
    "not_registered": "A meeting point did not list this device. The device tries again.",
    "dht_mode": "This device has a new role in the search for members: a server helps others, and a client does not.",
    "not_provided": "A file could not be announced, so only connected members can find it.",
    "pointer_not_published": "The newest model could not be announced. Connected members still get it.",
    "network_fault": "A connection or a request of another device was not accepted. This is usually harmless. "
    "If a member stays offline, run `murmuration doctor`.",
    "content_fault": "Sending a file to another device failed. That device can request it again.",
    "dht_fault": _STRANGER,
    "public_dht_fault": _STRANGER,
    "rendezvous_fault": _STRANGER,
}

_DISK = {
    "checkpoint_not_saved": "The model was not saved, so the next start may repeat the latest rounds.",
    "snapshot_not_saved": "Training waits, because the model cannot be written. " + _RETRIED,
    "script_not_saved": "The state of the training script was not saved. " + _RETRIED,
    "releases_not_saved": "This site withholds its figures until it can record their persons. Free some disk space.",
    "split_not_saved": "The list of held-out samples was not saved. Check that the disk has room.",
    "state_not_saved": "Changes to the swarm's shared state were not saved. Other members have copies. "
    "Check that the disk has room.",
    "state_not_written": "This device could not share its latest figures with the members. " + _RETRIED,
    "exchanges_wait_for_the_disk": "Exchanges wait, because they cannot be recorded. " + _RETRIED,
    "last_exchange_waits_for_the_disk": "The final merge waits, because it cannot be recorded. " + _RETRIED,
    "admission_not_written": "A new device was rejected, because its admission could not be recorded. Check that the "
    "disk has room, and let it join again.",
    "admissions_not_tidied": "Old records of tickets could not be deleted. The device tries again.",
    "banned_founder_not_saved": "The copy of a banned founder's statements was not saved.",
    "membership_card_not_written": "This device's proof of membership was not updated. Check that the disk has room.",
    "address_book_not_written": "The members' addresses were not saved. " + _RETRIED,
    "history_not_written": "The newest points of the curve were not saved. " + _RETRIED,
    "mean_not_noted": "The end of the final merge was not recorded. Check that the disk has room.",
    "newest_model_not_kept": "The swarm's newest model was not saved here. Check that the disk has room.",
    "alone_model_not_kept": "The model that was trained alone was not saved, so this device may show no gain.",
    "pointer_not_set": "New members are offered an older model of this device. If this happens again, check that the "
    "disk has room.",
    "exchanges_not_tidied": "Files of finished exchanges could not be deleted yet. " + _IGNORED,
    "snapshot_not_removed": "An old model could not be deleted yet. " + _IGNORED,
    "snapshot_not_written": "A member has asked for a whole model that the trainer no longer has, or cannot write. "
    "It gets the next one.",
    "copy_not_removed": "An old copy of a neighbour's model could not be deleted. You can delete it.",
    "unfinished_files_removed": "Files that an interrupted run left unfinished were deleted. " + _IGNORED,
    "address_book_unreadable": "The members' saved addresses cannot be read. Check the permissions of this file.",
    "history_unreadable": "The curve of earlier rounds cannot be read. Check the permissions of this file.",
    "file_damaged": "A file is damaged. It was renamed, and the device continues without it. " + _CHECK_DISK,
    "file_mended": "A file had a small fault, which was repaired. " + _CHECK_DISK,
    "snapshot_damaged": "A saved model is damaged, and was renamed. The device uses an earlier one if it has any. "
    + _CHECK_DISK,
    "incarnation_lost": "The count of this device's starts was lost, and has been replaced. " + _CHECK_DISK,
    "own_entries_regained": "This device's shared values were incomplete, and were restored from a copy. "
    + _CHECK_DISK,
    "state_was_an_old_copy": "This device's folder is an old copy. The members have returned its newer shared values.",
    "state_directory_is_older_than_this_peer": "This device's folder is an old copy, such as a restored backup. "
    "The device has adapted to that.",
    "lost_file_fetched_again": "A damaged or missing file was downloaded again.",
    "pinned_file_not_kept": "A pinned file could not be checked or downloaded again. The device tries again later.",
}

SENTENCES = _DAEMON | _JOBS | _TRAINING | _EXCHANGES | _MEMBERS | _NETWORK | _DISK
