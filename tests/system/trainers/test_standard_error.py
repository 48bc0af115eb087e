"""The end of a real script's standard error, as a site with `--share-errors` sends it."""

import sys

import pytest

from peer.core.jobs.posts import MAX_MESSAGE
from peer.jobs.failures import failure_of, with_errors
from peer.train.client.output import OutputSplitter
from peer.train.client.worker_process import WorkerProcess
from peer.train.failures import script_error

TYPO = "import sys; sys.stderr.write('ä' * 99999 + '\\n\\x1b[31mno key lr\\x1b[0m\\n'); print('record 4711'); exit(1)"


async def shared_message(folder, program, *, has_noise):
    output = OutputSplitter(lambda _line: None, lambda _event, _detail: None)
    output.splits_errors = True
    command = [sys.executable, "-c", program]
    script = await WorkerProcess.start_script(output, command, folder, [folder], lambda _: None, {})
    await script.listen()
    error = script_error(command, await script.end(), output.kept)
    failure = failure_of(str(error), error.cause, output.kept, {}, folder, shares=True)
    return with_errors(failure, output.kept, output.last_errors, has_noise=has_noise).message


async def test_it_has_nothing_of_standard_output(tmp_path):
    message = await shared_message(tmp_path, TYPO, has_noise=False)
    assert message.endswith("ää\nno key lr")
    assert MAX_MESSAGE - 2 < len(message.encode()) <= MAX_MESSAGE


@pytest.mark.parametrize(
    ("program", "has_noise", "expected"), [(TYPO, True, ""), ("{}['lr']", False, "KeyError: 'lr'")]
)
async def test_noise_and_a_traceback_keep_it_at_the_site(tmp_path, program, has_noise, expected):
    message = await shared_message(tmp_path, program, has_noise=has_noise)
    assert message.partition(" (")[0] == expected
