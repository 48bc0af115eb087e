"""The keywords of `Device`'s methods, for editors and type checkers. Each is an option of a command."""

import os
from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypedDict

Folder = str | os.PathLike[str]


class DeviceOptions(TypedDict, total=False):
    """The keywords that `Device.create` and `Device.join` share."""

    epsilon: float
    listen: str | Sequence[str]
    announce: str | Sequence[str]
    public_network: bool
    passphrase: bool
    device: str
    no_train: bool
    flower: Folder
    flower_python: Folder
    node_config: Mapping[str, bool | float | str]
    approval: Literal["each", "code", "founders"]
    python: Folder
    share_errors: bool


class TaskOptions(TypedDict, total=False):
    """The keywords that choose a task and a method. `target`, `classes`, `model` and all in `param` go to the task."""

    name: str
    task: Folder
    target: str
    classes: Sequence[Any]
    model: Folder
    param: Mapping[str, Any]
    add_class: str | Sequence[str]
    start: Folder
    method: str
    attackers: int
    set: Mapping[str, Any]
    site_weights: Literal["rows", "equal"]
    max_share: float
    person: str
    public_schema: bool
    run_config: Mapping[str, bool | float | str]


class CreateOptions(DeviceOptions, TaskOptions, total=False):
    """The options of `murmuration swarm new`."""

    jobs: bool
    from_: Folder | Sequence[Folder]
    keep_optimizer: bool
    newest_edition: bool
    start_members: int
    admission: Literal["invite", "allow-list", "open"]
    members_invite: bool


class SubmitOptions(TaskOptions, total=False):
    """The options of `murmuration job submit`."""

    test: Folder
    flower: Folder
    epsilon: float
    from_: str
    sites: str | Sequence[str]
    min_sites: int
    alone: bool
    measure: bool
    include: Folder | Sequence[Folder]


class JoinOptions(DeviceOptions, total=False):
    """The options of `murmuration join`."""

    column: Mapping[str, str | None]
    value: Mapping[str, str | None]
    model: Folder
    trust: str
    new_key: bool
    measure_only: bool


class InviteOptions(TypedDict, total=False):
    """The options of `murmuration invite`."""

    expires: str
    may_invite: bool
    for_: str
    announce: str | Sequence[str]


class ExportOptions(TypedDict, total=False):
    """The options of `murmuration export`."""

    as_: Literal["huggingface", "safetensors", "state-dict", "onnx"]
    merge: bool
    overwrite: bool
    newest: bool
    cid: str
    snapshot: Folder
