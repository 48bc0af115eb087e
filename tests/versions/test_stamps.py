"""Stamps change with the content of settings and data, and with nothing else."""

from peer.config.swarm_file import MethodSettings, SwarmFile
from peer.system.file_changes import stamps_of
from peer.train.data.digest import digest_of_files
from peer.versions.posts import settings_stamp
from topology.registry import ComponentSpec


def stamp_with(lr, **settings):
    method = MethodSettings(step=ComponentSpec("sgd", {"lr": lr}), **settings)
    return settings_stamp(SwarmFile(name="s", task=ComponentSpec("digits-mlp"), method=method))


def test_equal_settings_have_one_stamp_in_every_spelling():
    assert stamp_with(4.0) == stamp_with(4) != stamp_with(4.5)


def test_stamp_of_settings_is_that_of_release_0_4_0():
    """Another stamp would wake each resting swarm after an upgrade, and undo its rollback."""
    assert stamp_with(0.5).hex() == "5d87f76d3a42a5a0"
    assert stamp_with(0.5, round_momentum=0.5) != stamp_with(0.5)


def test_digest_of_files_follows_their_bytes_and_class_folders(tmp_path):
    def digest_after(content, folder):
        path = tmp_path / folder / "image"
        path.parent.mkdir(exist_ok=True)
        path.write_text(content)
        return digest_of_files(stamps_of([path]), [tmp_path]).digest

    first = digest_after("one", "cats")
    assert len({first, digest_after("two", "cats"), digest_after("one", "dogs")}) == 3
    assert digest_after("one", "cats") == first


def test_a_copy_of_the_data_has_the_same_digest_under_any_name(tmp_path):
    def digests(folder, name):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / name).write_text("rows")
        roots = [[tmp_path / folder / name], [tmp_path / folder], [tmp_path / folder / "*.csv"]]
        return [digest_of_files(stamps_of(one), one).digest for one in roots]

    first = digests("here", "a.csv")
    assert digests("there", "a.csv") == first
    assert digests("renamed", "b.csv")[0] == first[0]
