"""The images of the task `images`: their classes, their parts, and a description of what was read."""

import json
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from peer.advice import add_classes
from peer.config.column_map import category_key
from peer.config.spelling import respelled
from peer.errors import ConfigError
from peer.quoting import excerpt
from peer.readers.class_folders import assign_splits, below_common_parent, repeated_inside
from peer.readers.media import ImageFile, ImageListing, image_files
from peer.tasks.prompts import MAX_NAMED, ask_classes, class_sizes, ordered
from peer.train.local_task import Ask

NUM_LOOKED_AT = 24  # images that are decoded for the description


class Labelled(NamedTuple):
    """The images to learn from. `is_held_out` marks those of a folder `val`, and is None without one."""

    files: list[ImageFile]
    labels: list[int]
    is_held_out: list[bool] | None
    num_for_test: int  # images of a folder `test`, which are left out


def labelled(images: Sequence[ImageFile], classes: Sequence[str]) -> Labelled:
    """Label each image by the outermost folder with the name of a class. Raises `ConfigError` if there is none."""
    kept = [one for one in assign_splits(images, classes) if one.part != "test"]
    files = [one.file for one in kept]
    numbers = {category_key(name): number for number, name in enumerate(classes)}
    labels = [_label_of(file, numbers) for file in files]
    spelled = _other_spellings([file for file, label in zip(files, labels, strict=True) if label < 0], classes)
    numbers = {category_key(name): number for name, number in spelled.items()}
    labels = [_label_of(file, numbers) if label < 0 else label for file, label in zip(files, labels, strict=True)]
    if unknown := [file for file, label in zip(files, labels, strict=True) if label < 0]:
        names = list(dict.fromkeys(file.folders[-1] for file in unknown if file.folders))[:MAX_NAMED]
        adding = f", or {add_classes(names)}" if names else ""
        raise ConfigError(
            f"{unknown[0].shown}: is not in a folder named after a class of the swarm: "
            f"{', '.join(classes)[:200]}; rename its folder or move it away{adding}"
        )
    marks = [one.part == "val" for one in kept]
    return Labelled(files, labels, marks if any(marks) else None, len(images) - len(kept))


def _other_spellings(files: Sequence[ImageFile], classes: Sequence[str]) -> dict[str, int]:
    """Return the class of each folder that is a spelling of exactly one."""
    names = [name.replace("/", " ") for name in classes]  # a folder's name cannot have a slash
    found = respelled({folder for file in files for folder in file.folders}, names)
    return {folder: names.index(name) for folder, name in found.items()}


def _label_of(file: ImageFile, numbers: Mapping[str, int]) -> int:
    return next((numbers[key] for key in map(category_key, file.folders) if key in numbers), -1)


def ask_image_classes(ask: Ask, paths: Sequence[str]) -> list[str]:
    """Prompt for the classes of the images in `paths`. Raises `ConfigError` if a doubt is not settled."""
    found = [_classes_in(path) for path in paths]
    doubt = next((doubt for _, doubt in found if doubt), "")
    if not doubt:
        return ask_classes(ask, "the images", set().union(*(names for names, _ in found)))

    def without_proposal(question: str, proposed: str, parameter: str = "") -> str:  # noqa: ARG001  the interface
        answer = ask(f"{doubt}\nClasses of the images, which members will see", "", parameter)
        if not answer.partition(",")[0].strip():  # further classes may come from --add-class
            raise ConfigError(doubt)
        return answer

    return ask_classes(without_proposal, "the images", ())


def _classes_in(path: str) -> tuple[set[str], str]:
    """Return the names of the class folders in `path`, and a doubt about them or "". Raises `ConfigError`."""
    images = image_files(path)
    every = [one.file for one in assign_splits([*images.sound, *images.unread]) if one.part != "test"]
    folders = dict(zip(every, below_common_parent([file.folders for file in every]), strict=True))
    unread = {(file.path, file.entry) for file in images.unread}
    read = {parts for file, parts in folders.items() if (file.path, file.entry) not in unread}
    if not read or not all(read):
        raise ConfigError(f"{path}: expected a folder for each class, with its images in it")
    outer = {parts[0] for parts in read}
    if inner := repeated_inside(read):
        return (
            outer,
            f"{path}: the outer or the inner folders may be the classes; choose {_option(outer)} or {_option(inner)}",
        )
    lost = next((file for file, parts in folders.items() if parts and parts[0] not in outer and file.is_picture), None)
    if lost is not None:
        return outer, (
            f"{lost.shown}: this format is not read, so the folder {excerpt(folders[lost][0])} has no images; "
            f"convert them to PNG or JPEG, or leave it out with {_option(outer)}"
        )
    return outer, ""


def _option(classes: set[str]) -> str:
    names = json.dumps(ordered(classes)[:MAX_NAMED], ensure_ascii=False)
    more = f" (with the {len(classes) - MAX_NAMED} other names)" if len(classes) > MAX_NAMED else ""
    return f"--param {shlex.quote(f'classes={names}')}{more}"


def described(images: ImageListing, classes: Sequence[str], *, stretches: bool) -> Iterator[str]:
    """Yield lines on the classes, the parts and the range of `images`. Raises `ConfigError` as `labelled` does."""
    files, labels, is_held_out, num_for_test = labelled(images.sound, classes)
    yield f"read    {len(files):,} images: {class_sizes(classes, labels)}"
    if is_held_out is not None:
        yield f"        {sum(is_held_out):,} of them are in a validation folder, and are held out"
    if num_for_test:
        yield f"        {num_for_test:,} more are in a test folder, and are left for `murmuration evaluate`"
    looked_at = files[:: -(-len(files) // NUM_LOOKED_AT)]
    looks = [file.look(stretches=stretches) for file in looked_at]
    sizes = [f"{width} x {height}" for width, height in sorted({one.size for one in looks}, key=lambda s: s[0] * s[1])]
    pixels = " to ".join(dict.fromkeys((sizes[0], sizes[-1])))
    stored = f"{min(one.stored[0] for one in looks):g} to {max(one.stored[1] for one in looks):g}"
    seen = f"{min(one.seen[0] for one in looks)} to {max(one.seen[1] for one in looks)}"
    yield f"range   in {len(looks)} of them: {pixels} pixels; values {stored}, which the model sees as {seen} of 255"
    if flat := [file for file, one in zip(looked_at, looks, strict=True) if one.is_flat]:
        yield f"warning {len(flat)} of these {len(looks)} images have almost no contrast, such as {flat[0].shown}"
    if stacks := [file for file, one in zip(looked_at, looks, strict=True) if one.has_pages]:
        yield f"warning Only the first page of an image is read, but {stacks[0].shown} has several"
    yield from (f"warning {line}" for line in images.left_out())
