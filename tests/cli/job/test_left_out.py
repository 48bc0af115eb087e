"""`job submit` names what stays here, and warns if the sent code names it."""

import shutil
from pathlib import Path

import pytest

from peer.cli.job.left_out import left_out_lines, show_references
from peer.cli.job.sending import select
from peer.config.reading import read_peer_file
from tests.wording import mentions

FILES = """
    train.py nets/unet.py conf/model.yaml README.md settings.ini conf/vocab.json folds/fold_1.json folds/fold_2.json
    .project-root .config/paths.yaml nets/fast.cpython-314.so data/rows.csv venv/pyvenv.cfg
    ../custom_layers.py ../common.json ../lib/helper.py ../wandb/run.log ../nets/other.py
"""


@pytest.fixture
def root(tmp_path, monkeypatch):
    root = tmp_path / "a" / "b" / "c" / "project"
    for name in (*FILES.split(), "north/peer.toml"):
        (root / name).resolve().parent.mkdir(parents=True, exist_ok=True)
        (root / name).resolve().touch()
    (root / "north" / "peer.toml").write_text('[data]\npath = "../data"')
    monkeypatch.delenv("PYTHONPATH", raising=False)
    return root


def selected(root, *includes):
    return select(root, read_peer_file(root / "north" / "peer.toml"), includes)


@pytest.fixture
def warnings(root, capsys):
    def warnings(script, *arguments, includes=()):
        (root / "train.py").write_text(script)
        show_references(selected(root, *includes), ["python", "train.py", "{data}", *arguments])
        return capsys.readouterr().err

    return warnings


def test_each_reason_has_one_line(root):
    assert [line for _, line in left_out_lines(selected(root))] == [
        "no code: folds/, settings.ini, conf/vocab.json, nets/fast.cpython-314.so, README.md",
        "hidden: .config/, .project-root",
        "environments: venv/",
        "data and devices: data/, north/",
    ]


@pytest.mark.parametrize(
    ("script", "words"),
    [
        ("parser.read('settings.ini')", "settings.ini … --include"),
        ("Path(__file__).parent / 'conf' / 'vocab.json'", "conf/vocab.json"),
        ("open(f'{here}/conf/vocab.json')", "conf/vocab.json"),
        ("open(f'folds/fold_{k}.json')", "folds/fold_1.json, folds/fold_2.json"),
        ("open('fold_%d.json' % k)", "folds/fold_1.json"),
        ("os.listdir('folds')", "folds/"),
        ("setup_root(__file__, indicator='.project-root')", ".project-root"),
        ("open('.config/paths.yaml')", ".config/paths.yaml"),
        ("open('data/rows.csv')", "data/rows.csv … never travel … {data}"),
        ("open('../common.json')", "../common.json … outside"),
        ("Path(__file__).parents[1] / 'common.json'", "../common.json"),
        ("import custom_layers", "../custom_layers.py … outside"),
        ("sys.path.append('../lib')\nfrom helper import x", "../lib/helper.py"),
        ("from nets import fast", "nets/fast.cpython-314.so"),
        ("print 'settings.ini'", "settings.ini"),
    ],
)
def test_a_named_file_or_module_gets_a_warning(warnings, script, words):
    assert mentions(warnings(script), f"warning train.py names {words}")


@pytest.mark.parametrize(
    "script",
    [
        "'''Reads settings.ini.'''  # and conf/vocab.json",
        "import wandb, nets.unet, json\nopen('conf/model.yaml'); open('README.md'); open('/etc/passwd')",
        "parser.add_argument('data'); batch = {'data': row['folds']}",
        "print('no data in the folds', f'{a}.{b}', f'{name}.json')",
        f"open('{'x' * 300}.json'); open('a\\0b.json'); open('[.json*'); open('/'); open('')",
    ],
)
def test_other_words_get_none(warnings, script):
    assert not warnings(script, "--config=conf/model.yaml", "conf", "--out", ".")


def test_the_command_and_the_settings_name_files_too(root, warnings):
    (root / "conf" / "model.yaml").write_text("vocab: ${paths.root}/conf/vocab.json  # not .project-root\nfolds: 3")
    printed = warnings("", "+file=settings.ini")
    assert mentions(printed, "command names settings.ini, which … conf/model.yaml names conf/vocab.json, which")
    assert not warnings("", "+file=settings.ini", includes=("settings.ini", "conf"))


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
@pytest.mark.parametrize("script", ["from nets import unet", "import nets.unet", "build(_target_='nets.unet.Net')"])
def test_a_package_that_git_ignores(root, warnings, script):
    (root / ".gitignore").write_text("nets/")
    assert mentions(warnings(script), "train.py names nets/ … --include")
    assert ("", "ignored by git: nets/") in left_out_lines(selected(root))


def test_a_script_that_nothing_uses_gets_only_a_note(root, warnings):
    (root / "plots.py").write_text("open('settings.ini')")
    assert mentions(warnings(""), "note … seems not to use … settings.ini")
    assert mentions(warnings("import plots"), "warning plots.py names settings.ini")


def test_a_trial_shows_the_warnings_and_the_package_that_a_site_would_wait_for(says):
    says("swarm", "new", "laptop", "--jobs", "--listen", "/ip4/127.0.0.1/tcp/0", "-y")
    Path("train.py").touch()
    Path("requirements.txt").write_text("numpy\nflake8-no-such-plugin")
    assert "--try-data" in says("job", "submit", "laptop", "--try", "--", "python", "train.py", "{data}", code=2)
    printed = says("job", "submit", "laptop", "--try", "--", "python", "train.py", code=1)
    assert mentions(printed, "until it has flake8-no-such-plugin, which only developers")
    assert mentions(printed, "nothing was sent … wait for the packages flake8-no-such-plugin")


def test_a_name_stays_text(root, warnings):
    (root / "folds" / "fold_\x1b[2J.json").touch()
    assert "fold_\\x1b[2J.json" in warnings("glob('folds/*.json')")
