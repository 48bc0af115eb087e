"""`export` of a script's version, where only the required packages are installed."""

import hashlib
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
import safetensors.torch
import torch
from torch import nn

from peer.cli.terminal import peer_file_in
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import canonical
from peer.core.versions.log import LogEntry, Version
from peer.errors import PACKAGES
from peer.inference.raw_tensors import TORCH_TYPES, file_pieces, read_tensors
from peer.script.files import PeftAdapter, ScriptFiles
from peer.script.script import Script
from peer.script.trainer import ScriptTrainer
from peer.store.content import ContentStore
from peer.train.client.version_requests import WriteModel
from peer.versions.ledger import SavedVersions
from tests.cli.model.test_versions import FOLDER, STATE, change_ledger
from tests.cli.trained_device import make_device
from tests.train.script.test_exports import tied_network, with_losses
from topology.registry import ComponentSpec

BARE = f"""
import sys
sys.modules.update(dict.fromkeys({list(PACKAGES)}))
import murmuration
from peer.cli.main import exit_code_of

for words in sys.argv[1:]:
    exit_code_of(["export", "north", *words.split()])
murmuration.Device("north").export("by_python")
"""


def add_version(model, adapter=None):
    """Make the device of a script's swarm, with `model` as its checkpoint and as its version."""
    config = make_device(FOLDER, ComponentSpec("script"))
    config = msgspec.structs.replace(config, layout="canonical", edition=1, selector=ComponentSpec("trained"))
    trainer = ScriptTrainer(config, Script(model, 1, adapter=adapter))
    trainer.trainer.saver.save()
    files = ScriptFiles(config.folder, b"script")
    files.open(has_checkpoint=True)
    files.write_layout(trainer.layout)
    peer, written = peer_file_in(FOLDER), trainer.do(WriteModel(None))
    with closing(ContentStore(STATE / "content", max_bytes=peer.store.content_bytes)) as store:
        stored = store.add_file(written.path, in_place=False, pinned="version")
    version = Version(
        number=1,
        model=stored.digest,
        sha256=hashlib.sha256(stored.path.read_bytes()).digest(),
        size_bytes=written.size_bytes,
        round=1,
        made_s=1_800_000_000,
        reason="finish",
        is_earlier=False,
        contributors=(),
        settings=canonical(read_swarm_file(peer.swarm.file)),
    )
    entry = LogEntry(SavedVersions.of(peer).log.head, ("A",), version)
    change_ledger(entries=((stored.digest, msgspec.msgpack.encode(entry)),))


def files_in(folder):
    return {file.name: file.read_bytes() for file in Path(folder).iterdir()}


def test_the_export_needs_no_torch_and_a_format_names_only_its_package(says):
    model = nn.ModuleDict({"tied": tied_network(), "losses": with_losses(7.0), "small": nn.Linear(2, 2).bfloat16()})
    model["weighted"] = nn.NLLLoss(torch.tensor([0.3, 3.0], dtype=torch.bfloat16))
    frozen = {"frozen": torch.tensor([0.1], dtype=torch.float16)}
    add_version(model, PeftAdapter("{}", (("a", "small.weight"), ("b", "frozen")), (), safetensors.torch.save(frozen)))
    says("export", "north", "-o", "with_torch")
    commands = ["-o bare", "-o newest.safetensors --newest", "-o model.pt", "-o model.onnx"]
    done = subprocess.run([sys.executable, "-c", BARE, *commands], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "version 1" in done.stdout
    assert files_in("bare") == files_in("by_python") == files_in("with_torch")
    assert Path("newest.safetensors").read_bytes() == files_in("bare")["model.safetensors"]
    assert re.findall(r"pip install (?:--python \S+ )?(.*)", done.stderr) == ["torch"]
    assert not Path("model.pt").exists()

    found = safetensors.torch.load_file("bare/model.safetensors")
    state = {name: one for name, one in model.state_dict().items() if not name.endswith("num_batches_tracked")}
    state |= {name: one.float() for name, one in state.items() if name.startswith("small")}
    torch.testing.assert_close(found, state, rtol=0, atol=0)
    adapter = {"a": found["small.weight"], "b": frozen["frozen"]}
    assert files_in("bare")["adapter_model.safetensors"] == safetensors.torch.save(adapter, {"format": "pt"})


@pytest.mark.parametrize("metadata", [None, {"format": "pt"}])
def test_files_have_the_bytes_that_the_library_writes(metadata):
    tensors = {"scalar": torch.tensor(2.0), "empty": torch.zeros(0, 3), 'é"\n': torch.ones(1)}
    for number, name in enumerate(sorted(TORCH_TYPES.values())):
        try:
            tensor = torch.ones(2, 8, dtype=torch.uint8).view(getattr(torch, name))
            safetensors.torch.save({name: tensor})
        except AttributeError, KeyError:  # an older release lacks the type
            continue
        tensors[str(number)] = tensor
    content = safetensors.torch.save(tensors, metadata)
    assert b"".join(file_pieces(read_tensors(content), metadata or {})) == content
