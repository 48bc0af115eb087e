"""A script that starts anew with a trained model makes a new attempt."""

import shutil

from peer.script.files import FOLDER, ScriptFiles, forget_script


def attempt_of(folder, script, *, is_trained=True):
    files = ScriptFiles(folder, script)
    files.open(has_checkpoint=is_trained)
    files.name_attempt(is_trained=is_trained)
    return files.attempt


def test_each_new_start_has_another_name_and_a_restart_keeps_it(tmp_path):
    assert attempt_of(tmp_path, b"trial", is_trained=False) == attempt_of(tmp_path, b"trial") == b""
    names = [b"", attempt_of(tmp_path, b"real"), attempt_of(tmp_path, b"trial")]
    assert attempt_of(tmp_path, b"trial") == names[-1]
    forget_script(tmp_path)
    names.append(attempt_of(tmp_path, b"trial"))
    shutil.rmtree(tmp_path / FOLDER)
    assert len({*names, attempt_of(tmp_path, b"trial")}) == 5


def test_an_update_of_murmuration_begins_no_run(tmp_path):
    ScriptFiles(tmp_path, b"script").write_states([b"state"])
    assert attempt_of(tmp_path, b"script") == b""
