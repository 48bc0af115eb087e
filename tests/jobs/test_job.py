"""What an approval covers, and which descriptions and files a site accepts."""

import msgspec
import pytest

from peer.config.swarm_file import PrivacySettings
from peer.errors import ConfigError
from peer.jobs.budget import BUDGET_FILE, JobBudget
from peer.jobs.code import MAX_CODE_BYTES, CodeFile, pack, unpack, write_code
from peer.jobs.consent import disclosures, is_approved_by, is_covered
from peer.jobs.job import Attachment, read_job
from peer.status.job_columns import differing_arguments
from peer.status.jobs import JobRow
from peer.store.privacy_ledger import LEDGER_FILE
from tests.jobs.examples import CODE, NORTH, SOUTH, TABLE, WEST, job_of
from topology.registry import ComponentSpec

OTHER_CODE = {**CODE, "network.py": CodeFile(b"")}
LAUNCHER = "python -m torch.distributed.run --nproc-per-node 2"
NO_SQUARES = {"method.squares_every": 0}


def private(epsilon, **fields):
    return job_of("", code={}, task=TABLE, privacy=PrivacySettings(epsilon=epsilon), **fields)


def with_person(column):
    return job_of("", code={}, task=ComponentSpec("table", {**TABLE.params, "person": column}))


def starting_from(content):
    start = Attachment.of(content, NORTH)
    task = ComponentSpec("script", {"start": "start.safetensors", "start_sha256": start.sha256.hex()})
    return job_of(task=task, task_files={"start.safetensors": start})


def test_the_id_covers_swarm_files_command_settings_sites_and_first_model():
    jobs = [
        job_of(),
        job_of(swarm_id=b"\1" * 32),
        job_of(code=OTHER_CODE),
        job_of("python train.py {data} --width 8"),
        job_of(settings=NO_SQUARES),
        job_of(sites=(NORTH, SOUTH, WEST)),
        starting_from(b"one"),
        starting_from(b"another"),
    ]
    assert len({read_job(job.content).id for job in jobs}) == len(jobs)


@pytest.mark.parametrize(
    "content",
    [
        *(job_of(name=name).content for name in ("..", "a/b", ".hidden", "a@b", "a\n", "", "x" * 49)),
        job_of(sites=(SOUTH,)).content,
        job_of(sites=(NORTH, NORTH)).content,
        job_of(settings={"rounds.start_members": 3}).content,
        job_of("").content,
        job_of(task=TABLE).content,
        job_of(task=ComponentSpec("script", {"start": "../../peer.toml", "start_sha256": "0" * 64})).content,
        job_of(task_files={"../key": Attachment.of(b"", NORTH)}).content,
        msgspec.msgpack.encode(msgspec.msgpack.decode(job_of().content) | {"alone": True}),
        job_of().content[:-1],
    ],
)
def test_an_unsafe_or_unknown_description_is_rejected(content):
    with pytest.raises(ConfigError):
        read_job(content)


@pytest.mark.parametrize(
    "path", ["../x.py", "/etc/x", "a/../../x", "a//x", "./x", "", "a\\..\\x", "x\0", "a\nb", ".GIT/config", "x" * 300]
)
def test_a_file_needs_a_plain_path(path):
    with pytest.raises(ConfigError, match="plain path"):
        unpack(pack({path: CodeFile(b"")}))


def test_the_size_of_the_code_is_limited():
    with pytest.raises(ConfigError, match="at most"):
        unpack(pack({"a.py": CodeFile(bytes(MAX_CODE_BYTES)), "b.py": CodeFile(b"1")}))


def test_no_file_is_written_through_a_link(tmp_path):
    code, outside = tmp_path / "code", tmp_path / "outside"
    code.mkdir()
    outside.mkdir()
    (outside / "key").write_text("secret")
    (code / "train.py").symlink_to(outside / "key")
    (code / "nets").symlink_to(outside)
    write_code(CODE, code)
    with pytest.raises(ConfigError, match="link"):
        write_code({"nets/key": CodeFile(b"")}, code)
    assert (outside / "key").read_text() == "secret"
    assert (code / "train.py").read_bytes() == CODE["train.py"].content


@pytest.mark.parametrize(
    ("approved", "job", "is_asked"),
    [
        (job_of(), job_of("python train.py {data} --width 8"), False),
        (job_of(), job_of(settings=NO_SQUARES), False),
        (job_of(), job_of(sites=(NORTH,)), False),
        (job_of(), job_of(code=OTHER_CODE), True),
        (job_of(code=OTHER_CODE), job_of("python network.py", code=OTHER_CODE), True),
        (job_of(), job_of("python -c print train.py"), True),
        (job_of(), job_of("bash train.py"), True),
        (job_of("python -m train"), job_of("python -m train --width 8"), False),
        (job_of("python -m train"), job_of("python -m http.server"), True),
        (job_of(f"{LAUNCHER} train.py"), job_of(f"{LAUNCHER} train.py --width 8"), False),
        (job_of(f"{LAUNCHER} train.py"), job_of(f"{LAUNCHER} network.py"), True),
        (job_of(f"{LAUNCHER} train.py"), job_of(f"{LAUNCHER} --no-python curl example.org"), True),
        (job_of(f"{LAUNCHER} --module train"), job_of(f"{LAUNCHER} --module train --width 8"), False),
        (job_of(f"{LAUNCHER} --module train"), job_of(f"{LAUNCHER} --module pip"), True),
        (job_of(f"{LAUNCHER} --role a.py train.py"), job_of(f"{LAUNCHER} --role a.py --no-python sh"), True),
        (job_of(f"{LAUNCHER} --role train.py train.py"), job_of(f"{LAUNCHER} --role train.py --no-python sh"), True),
        (job_of("python -m cProfile train.py"), job_of("python -m cProfile -m http.server"), True),
        (job_of("python /opt/launch.py train.py"), job_of("python /opt/launch.py other"), True),
        (with_person("patient"), with_person("patient"), False),
        (with_person("patient"), with_person("diagnosis"), True),
        (with_person("patient"), private(0), True),
        (private(0), with_person("diagnosis"), True),
        (job_of("make train"), job_of("make other"), True),
        (job_of(settings=NO_SQUARES), job_of(), True),
        (job_of(), job_of(sites=(NORTH, SOUTH, WEST)), True),
        (job_of(), job_of(author=WEST), True),
        (private(3), private(1), False),
        (private(1), private(3), True),
        (private(1), private(0), True),
        (
            private(0),
            job_of("", code={}, task=ComponentSpec("table", {**TABLE.params, "numbers": ["age", "pay"]})),
            True,
        ),
    ],
)
def test_the_rule_code(approved, job, is_asked):
    assert is_covered(job, approved, OTHER_CODE) != is_asked
    assert is_approved_by("founders", job, CODE, [])
    assert not is_approved_by("each", approved, CODE, [approved])


def test_noise_withholds_the_figures():
    assert disclosures(private(3).swarm) == ["trained weights", "number of local steps"]
    assert "mean and variance of each numeric column" in disclosures(private(0).swarm)


def test_the_budget_is_the_sum_of_all_jobs_and_a_lost_one_is_spent(tmp_path):
    budget = JobBudget(tmp_path / "state")
    budget.open()
    jobs = [private(0.1, submitted_ms=number) for number in range(4)]
    for number, job in enumerate(jobs[:3]):
        assert not budget.objection(job, 0.3)
        budget.reserve(job, tmp_path / str(number))
    assert budget.objection(jobs[3], 0.3).startswith("the job needs ε = 0.1")
    assert not budget.objection(jobs[0], 0.3), "it may resume"
    assert "--epsilon" in budget.objection(job_of(), 0.3)

    (tmp_path / "0" / LEDGER_FILE).unlink()
    budget.reserve(jobs[0], tmp_path / "0")
    assert not (tmp_path / "0" / LEDGER_FILE).exists()
    (tmp_path / "state" / BUDGET_FILE).unlink()
    assert budget.objection(jobs[3], 50.0)


def test_the_arguments_that_differ():
    def row(words, *options):
        return JobRow(
            name="", id="", program="train.py", command=("python", "train.py", *words.split()), options=options
        )

    rows = [
        row("{data} 16 --lr 0.1 --epochs 3 --shift -1"),
        row("{data} 16 --epochs 3 --lr 0.01 --shift -1"),
        row("{data} 64 --lr 0.1 --epochs 3 --shift -1 --fast", "--method", "monna"),
    ]
    assert differing_arguments(rows) == ["16 --lr 0.1", "16 --lr 0.01", "64 --lr 0.1 --fast --method monna"]
