"""Only code travels."""

import shutil
import subprocess

import pytest

from peer.cli.job.sending import check_command, select
from peer.config.peer_file import FlowerSettings
from peer.config.reading import read_peer_file
from peer.errors import ConfigError
from peer.flower.project import read_project
from peer.jobs.code import MAX_CODE_BYTES
from tests.wording import mentions

SENT = ["conf/model.yaml", "nets/unet.py", "pyproject.toml", "requirements.txt", "train.py"]
OTHERS = [
    "vocab.json",
    "patients.csv",
    ".env",
    ".secrets/token.yaml",
    "north/identity.key",
    "north/swarm.toml",
    "north/jobs/wide/code/train.py",
    "south/peer.toml",
    "south/swarm.toml",
    "data/labels.yaml",
    "venv/pyvenv.cfg",
    "venv/bin/tool.py",
    "conda/conda-meta/history",
    "conda/lib/os.py",
]


@pytest.fixture
def root(tmp_path):
    for name in (*SENT, *OTHERS):
        (tmp_path / "project" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "project" / name).touch()
    (tmp_path / "project" / "north" / "peer.toml").write_text('[data]\npath = "../data"\ntest = "../pat*.csv"\n')
    return tmp_path / "project"


def sent(root, *includes, site="north"):
    return list(select(root, read_peer_file(root / site / "peer.toml"), includes).code)


def test_devices_data_environments_and_hidden_files_stay(root):
    assert sent(root) == SENT
    assert sent(root, "vocab.json", ".env") == sorted([*SENT, "vocab.json", ".env"])
    assert sent(root, ".") == sorted([*SENT, "vocab.json"])


@pytest.mark.parametrize("included", ["data", "data/*", "patients.csv", "north/identity.key", "south", "**/*.key"])
def test_not_even_include_sends_data_or_a_device(root, included):
    with pytest.raises(ConfigError, match="never travel"):
        sent(root, included)


def test_a_device_in_the_current_folder_keeps_its_files(root):
    (root / "north" / "train.py").touch()
    assert sent(root / "north", "*", site=".") == ["train.py"]


def test_links_send_nothing_private_or_from_outside(root, capsys):
    (root.parent / "outside.py").touch()
    (root / "outside.py").symlink_to(root.parent / "outside.py")
    (root / "labels.yaml").symlink_to(root / "data" / "labels.yaml")
    (root / "key.py").symlink_to(root / "north" / "identity.key")
    assert sent(root) == SENT
    assert "outside.py" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="outside"):
        sent(root, "../outside.py")


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
@pytest.mark.parametrize("is_repository", [True, False])
def test_what_git_ignores_stays(root, is_repository):
    if is_repository:
        subprocess.run(["git", "init", "--quiet"], cwd=root, check=True)
    (root / ".gitignore").write_text("conf/\n*.toml\n")
    assert sent(root) == ["nets/unet.py", "requirements.txt", "train.py"]
    assert "conf/model.yaml" in sent(root, "conf")


def test_the_error_for_too_much_names_the_largest_file(root):
    (root / "nets" / "weights.py").write_bytes(bytes(MAX_CODE_BYTES + 1))
    with pytest.raises(ConfigError, match=r"limit is 1,000 files with 10\.0 MB; the largest are nets/weights\.py"):
        sent(root)


def test_a_command_must_find_its_script_at_the_sites(root):
    code = dict.fromkeys(SENT)
    check_command(["python", "./train.py", "{data}"], code, root)
    for script, cause in ("trian.py", "no such file"), (str(root / "train.py"), "path in this folder"):
        with pytest.raises(ConfigError, match=cause):
            check_command(["python", "-u", script], code, root)


@pytest.mark.parametrize("target", [".env", ".secrets/token.yaml", "vocab.json", "venv/bin/tool.py"])
def test_a_link_follows_the_rules_of_its_target(root, target, capsys):
    (root / "conf" / "link.yaml").symlink_to(root / target)
    (root / "same.yaml").symlink_to("conf/model.yaml")
    assert sent(root) == sorted([*SENT, "same.yaml"])
    assert "conf/link.yaml" in capsys.readouterr().err
    assert ("conf/link.yaml" in sent(root, "conf")) == (not target.startswith("."))
    assert "conf/link.yaml" in sent(root, "conf/link.yaml")


@pytest.mark.parametrize("name", ["conf/model.yaml", "nets/unet.py", "vocab.json"])
def test_a_file_with_a_secret_travels_only_by_its_name(root, name, capsys):
    (root / name).write_text('\n{"password": "hunter2"}')
    assert name not in sent(root, ".", "**/*")
    (warning,) = capsys.readouterr().err.splitlines()
    assert mentions(warning, f"{name} stays … password … line 2 … --include {name}")
    assert "hunter2" not in warning
    assert name in sent(root, f"./{name}")


def test_a_link_to_a_folder_gets_a_warning_unless_it_leads_to_data(root, capsys):
    (root.parent / "shared").mkdir()
    (root.parent / "shared" / "layers.py").touch()
    (root / "shared").symlink_to(root.parent / "shared")
    (root / "rows").symlink_to(root / "data")
    assert sent(root) == SENT
    assert capsys.readouterr().err.endswith("need --include: shared/\n")
    assert sent(root, "shared") == sorted([*SENT, "shared/layers.py"])
    assert not capsys.readouterr().err


def test_requirements_bring_the_files_that_they_include(root):
    (root / "requirements.txt").write_text("-r conf/base.in\n-r patients.csv\n-r .env\n-r ../outside.txt\n-r gone")
    (root / "conf" / "base.in").write_text("-r more.txt")
    (root / "conf" / "more.txt").touch()
    (root.parent / "outside.txt").touch()
    assert sent(root) == sorted([*SENT, "conf/base.in", "conf/more.txt"])


@pytest.mark.parametrize(
    ("patterns", "added"),
    [
        ("", []),
        ('fab-include = ["*.json"]', ["conf/deep/b.json", "vocab.json"]),
        ('fab-include = ["/*.json"]', ["vocab.json"]),
        ('fab-include = ["conf/"]', ["conf/deep/b.json"]),
        ('fab-include = ["conf/*.json", "vocab.json/"]', []),
        ('fab-include = ["**", "!vocab.*"]', ["conf/deep/b.json"]),
        ('fab-include = ["**/*.json"]\nfab-exclude = ["deep"]', ["vocab.json"]),
    ],
)
def test_an_app_brings_the_files_of_its_bundle_and_no_data(root, patterns, added):
    (root / "conf" / "deep").mkdir()
    for name in ("conf/deep/b.json", "conf/rows.csv", "conf/.hidden.json", "data/rows.json"):
        (root / name).touch()
    components = 'components = {serverapp = "a:server", clientapp = "a:client"}'
    (root / "pyproject.toml").write_text(f"[tool.flwr.app]\n{components}\n{patterns}")
    app = read_project(FlowerSettings(app=root))
    code = select(root, read_peer_file(root / "north" / "peer.toml"), (), app.includes).code
    assert list(code) == sorted([*SENT, *added])
