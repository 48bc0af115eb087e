"""C libraries are compiled once. If one is missing, a line gives the reason."""

import shutil

import pytest

from aggregation.mixers import kernels
from peer.system import native
from peer.system.native import Library
from peer.train.trainer.rounds import Trainer
from tests.train.samples import digits
from tests.train.script.test_script_trainer import Loop
from tests.wording import mentions

needs_compiler = pytest.mark.skipif(shutil.which("cc") is None, reason="there is no C compiler")


@pytest.fixture
def sources(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    folder = tmp_path / "sources"
    folder.mkdir()
    (folder / "one.c").write_text("int runs_here(void) { return 1; }")
    return folder


def cached(sources):
    return list((sources.parent / "cache" / "murmuration").iterdir())


def without_compiler(monkeypatch):
    monkeypatch.setenv("PATH", "")
    monkeypatch.delenv("CC", raising=False)


def test_without_a_compiler_it_says_what_to_install(sources, monkeypatch):
    without_compiler(monkeypatch)
    library = Library("one", sources)
    assert library.loaded() is None
    assert mentions(library.why_none(), "no C compiler … gcc or clang")


def test_a_trainer_without_the_library_warns_once(sources, monkeypatch, tmp_path):
    without_compiler(monkeypatch)
    monkeypatch.setattr(native, "MIXING", Library("one", sources))
    monkeypatch.setattr(kernels, "_library", None)  # restored after the test
    events = []
    trainer = Trainer(digits(tmp_path), on_notice=lambda event, detail: events.append(event))
    trainer.open()
    trainer.train(0)
    trainer.mix(0, 1, 0, [])
    assert events == ["mixing_is_slower"]


@needs_compiler
def test_a_script_mixes_in_c(monkeypatch, tmp_path):
    monkeypatch.setattr(kernels, "_library", None)  # restored after the test
    Loop(tmp_path)
    assert kernels._library is native.MIXING.loaded()


def test_a_compiler_that_fails_is_named(sources, monkeypatch):
    monkeypatch.setenv("CC", "false")
    assert Library("one", sources).why_none().endswith("false failed: no reason given")
    assert not cached(sources)


@needs_compiler
def test_it_is_compiled_once_for_each_version_of_the_sources(sources, monkeypatch):
    assert Library("one", sources).loaded().runs_here() == 1
    without_compiler(monkeypatch)
    assert not Library("one", sources).why_none()
    (sources / "one.c").write_text("int runs_here(void) { return 2; }")
    assert "no C compiler" in Library("one", sources).why_none()


@needs_compiler
def test_a_library_beside_its_sources_needs_no_compiler(sources, monkeypatch):
    assert Library("one", sources).compiled().parent == sources
    without_compiler(monkeypatch)
    assert not Library("one", sources).why_none()


@needs_compiler
def test_a_damaged_or_unprotected_file_is_not_loaded(sources):
    path = Library("one", sources).compiled(sources.parent / "cache" / "murmuration")
    path.write_bytes(b"")
    assert "delete this file" in Library("one", sources).why_none()
    path.chmod(0o777)
    assert Library("one", sources).why_none() == f"other users may write to {path}"
