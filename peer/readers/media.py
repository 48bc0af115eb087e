"""Reads texts from plain files or table columns, and images from folders or ZIP archives. Images need Pillow."""

import contextlib
import os
import re
import struct
import warnings
import zipfile
import zlib
from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path, PurePosixPath
from typing import IO, TYPE_CHECKING, NamedTuple

import numpy as np

from peer.errors import ConfigError
from peer.readers.files import MOSTLY, TABLE_SUFFIXES, files_of, note_left_out, suffix_of, text_chunks
from peer.readers.formats.columnar import usable
from peer.readers.formats.detection import ALL_SUFFIXES
from peer.system.file_changes import is_hidden, split_part
from peer.train.data.sketches import file_marks

if TYPE_CHECKING:
    from PIL import Image


PLAIN = (".txt", ".text", ".md", ".rst")
HEAD_CHARS = 1 << 16
SUFFIXES = tuple({*PLAIN, *TABLE_SUFFIXES})


def document_files(path: str) -> list[Path]:
    """Return the files with texts. Raises `ConfigError` when there is none."""
    return [Path(path)] if split_part(Path(path))[1] else files_of(path, SUFFIXES)


def is_table(file: Path) -> bool:
    """Return whether a file's name marks it as a table."""
    suffix = suffix_of(split_part(file)[0])
    return suffix in ALL_SUFFIXES and suffix not in PLAIN


def has_words(file: Path) -> bool:
    """Return whether a plain file starts with words and not with numbers. Raises `ConfigError` if it is not text."""
    words = re.split(r"[\s,;|]+", next(text_chunks(file), "")[:HEAD_CHARS])
    return any(words) and sum(map(_is_number, words)) < MOSTLY * len(words)


def _is_number(word: str) -> bool:
    try:
        float(word or "0")
    except ValueError:
        return False
    return True


def documents(path: str, column: str) -> Iterator[Iterator[str]]:
    """Yield each plain file, and each cell of `column` in a table, as chunks of text that end between words."""
    for file in document_files(path):
        if is_table(file):
            from peer.readers.tables import read_table  # imports pyarrow

            for _, rows in read_table(str(file), [column]):
                yield from (
                    iter([text]) for text in usable(rows.column(0), column, file).cast("string").drop_null().to_pylist()
                )
        else:
            yield _between_words(text_chunks(file))


def _between_words(chunks: Iterator[str]) -> Iterator[str]:
    """Move the end of each chunk back to the last space or line break."""
    rest = ""
    for chunk in chunks:
        text = rest + chunk
        end = max(text.rfind("\n"), text.rfind(" "))
        if end > 0:
            yield text[:end]
            text = text[end:]
        rest = text
    if rest:
        yield rest


LACKING = "no images; expected a folder or a ZIP archive of files such as .jpg or .png"
NO_PIXELS = ("BUFR", "EPS", "GRIB", "HDF5", "MPEG", "WMF")  # Pillow knows these formats, but cannot decode them itself
SIDE_FILES = (".txt", ".md", ".csv", ".json", ".xml", ".xmp", ".yaml", ".db", ".ini", ".aae", ".py")
UNREAD = {
    **dict.fromkeys((".dcm", ".dicom", ".ima"), "DICOM"),
    **dict.fromkeys((".heic", ".heif"), "HEIC"),
    **dict.fromkeys((".cr2", ".cr3", ".nef", ".arw", ".dng", ".raf", ".orf"), "camera RAW"),
    **{suffix: suffix[1:].upper() for suffix in (".svg", ".svs", ".ndpi", ".czi", ".nd2", ".exr", ".jxl", ".avif")},
    ".nii": "NIfTI",
}
"""Image formats that are not read, by suffix."""

DICOM_MARK = slice(128, 132)  # such files often have no suffix
MAX_ASPECT = 500  # models scale the shorter side, so the longer side of a thin image would exhaust the memory
FLAT = 16  # an image with a smaller range of values has almost no contrast
NAMES_IN_LINE = 8
JPEG_END = b"\xff\xd9"
_DAMAGE = (
    IndexError,
    struct.error,
    OSError,
    SyntaxError,
    ValueError,
    EOFError,
    RuntimeError,
    zipfile.BadZipFile,
    zlib.error,
)


class ImageStats(NamedTuple):
    """The size of an image, and the range of its values in the file and for the model."""

    size: tuple[int, int]
    stored: tuple[float, float]
    seen: tuple[int, int]
    has_pages: bool

    @property
    def is_flat(self) -> bool:
        return self.seen[1] - self.seen[0] < FLAT


class ImageFile(NamedTuple):
    """An image file, or an `entry` of an archive. `folders` lead from the data path to the image."""

    path: Path
    folders: tuple[str, ...]
    entry: str = ""

    def read(self, *, stretches: bool = True) -> Image.Image:
        """Return the image as `peer.readers.contrast.in_rgb` does. Raises `ConfigError` for a damaged one."""
        from peer.readers.contrast import in_rgb

        try:
            with self._image() as image:
                return in_rgb(image, stretches=stretches)
        except _DAMAGE as error:
            raise ConfigError(f"{self.shown}: damaged image ({error}): remove it") from None

    def look(self, *, stretches: bool) -> ImageStats:
        """Decode the image, and describe it. Raises as `read` does."""
        seen = np.asarray(self.read(stretches=stretches))
        with self._image() as image:
            has_pages = image.format == "TIFF" and getattr(image, "is_animated", False)
            values = np.asarray(image) if image.mode[0] in "IF" else seen
        known = values[np.isfinite(values)] if values.dtype.kind == "f" else values
        stored = (float(known.min()), float(known.max())) if known.size else (0.0, 0.0)
        return ImageStats(image.size, stored, (int(seen.min()), int(seen.max())), has_pages)

    def is_sound(self) -> bool:
        """Return whether the file has a whole image. Raises `ConfigError` if the image is too large."""
        try:
            with warnings.catch_warnings(action="ignore", category=UserWarning):  # Pillow's, about the same damage
                if not self._looks_whole():
                    with self._image() as image:
                        image.load()
        except _DAMAGE:
            return False
        return True

    def _looks_whole(self) -> bool:
        """Check the end of a JPEG or the checksums of a PNG, which is much faster than decoding them."""
        with contextlib.suppress(*_DAMAGE), self._image() as image:
            if image.format == "PNG":
                image.verify()
                return True
            with self._opened() as file:
                file.seek(-len(JPEG_END), os.SEEK_END)
                return image.format in ("JPEG", "MPO") and file.read() == JPEG_END
        return False

    def marks(self) -> tuple[int, int]:
        """Return hashes of the content and of the name, for `sketches.of_files`."""
        with self._opened() as file:
            return file_marks(PurePosixPath(self.entry or self.path.name).stem, file)

    @contextlib.contextmanager
    def _image(self) -> Iterator[Image.Image]:
        from PIL import Image

        from peer.readers.contrast import MAX_PIXELS

        Image.MAX_IMAGE_PIXELS = MAX_PIXELS  # Pillow's own limit is below the largest cameras
        too_large = f"{self.shown}: has more than {MAX_PIXELS:,} pixels, which is the limit; scale it down or cut it"
        with self._opened() as file:
            try:
                with warnings.catch_warnings(action="error", category=Image.DecompressionBombWarning):
                    image = Image.open(file)
            except Image.DecompressionBombWarning, Image.DecompressionBombError:
                raise ConfigError(too_large) from None
            if max(image.size) > MAX_ASPECT * min(image.size):
                raise ConfigError(
                    f"{self.shown}: has {image.width} x {image.height} pixels, and the limit for the ratio of "
                    f"the sides is {MAX_ASPECT}; cut or remove it"
                )
            yield image

    def _opened(self) -> IO[bytes]:
        return _archive(self.path).open(self.entry) if self.entry else self.path.open("rb")

    @property
    def suffix(self) -> str:
        return PurePosixPath((self.entry or self.path.name).lower().removesuffix(".gz")).suffix

    @property
    def format(self) -> str:
        """The name of the format of a file that is not read."""
        if self.suffix in UNREAD:
            return UNREAD[self.suffix]
        with contextlib.suppress(*_DAMAGE), self._opened() as file:
            if file.read(DICOM_MARK.stop)[DICOM_MARK] == b"DICM":
                return "DICOM"
        return self.suffix[:20] or "no suffix"

    @property
    def is_picture(self) -> bool:
        """Whether a file that is not read has a known format for images."""
        return self.format in UNREAD.values()

    @property
    def shown(self) -> str:
        """The name for messages."""
        return f"{self.path}: {self.entry}" if self.entry else str(self.path)


class ImageListing(NamedTuple):
    """The files of a data path, each list sorted by name. `unread` has other formats, without notes and lists."""

    sound: list[ImageFile]
    damaged: list[ImageFile]
    unread: list[ImageFile]

    def left_out(self) -> Iterator[str]:
        """Yield lines about the files that are left out. They name all damaged ones."""
        for start in range(0, len(self.damaged), NAMES_IN_LINE):
            names = ", ".join(file.shown for file in self.damaged[start : start + NAMES_IN_LINE])
            yield f"also damaged: {names}" if start else f"{len(self.damaged):,} damaged images are left out: {names}"
        if self.unread:
            counts = Counter(file.format for file in self.unread).most_common(5)
            formats = ", ".join(f"{name} {count:,}" for name, count in counts)
            yield (
                f"{len(self.unread):,} files are left out, because their format is not read ({formats}), such as "
                f"{self.unread[0].shown}; convert images to PNG or JPEG"
            )


def image_files(path: str) -> ImageListing:
    """Return the files in a folder, a ZIP archive or a glob pattern.

    Raises `ConfigError` if there is no valid image, or if an image is beyond the limits.
    """
    from PIL import Image

    formats = Image.registered_extensions()
    suffixes = {suffix for suffix, name in formats.items() if name in Image.OPEN and name not in NO_PIXELS}
    in_archive = Path(path).is_file() and zipfile.is_zipfile(path)
    images = ImageListing([], [], [])
    for file in _in_archive(Path(path)) if in_archive else _in_files(path):
        if file.suffix in suffixes:
            (images.sound if file.is_sound() else images.damaged).append(file)
        elif file.suffix not in SIDE_FILES:
            images.unread.append(file)
    if not images.sound:
        raise ConfigError("; ".join([f"{path}: {LACKING}", *images.left_out()]))
    return images


def _in_files(path: str) -> Iterator[ImageFile]:
    place = Path(path)
    is_folder = place.is_dir()
    for file in files_of(path, None, LACKING):
        yield ImageFile(file, file.relative_to(place).parts[:-1] if is_folder else (file.parent.name,))


def _in_archive(path: Path) -> Iterator[ImageFile]:
    try:
        entries = sorted(_archive(path).infolist(), key=lambda entry: entry.filename)
    except _DAMAGE as error:
        raise ConfigError(f"{path}: is a damaged ZIP archive ({error})") from None
    note_left_out(str(path), list(map(_name_of, entries)), None)
    for entry in entries:
        parts = PurePosixPath(_name_of(entry)).parts
        if entry.flag_bits & _ENCRYPTED:
            raise ConfigError(f"{path}: has a password; unpack it first")
        if not entry.filename.endswith(("/", "\\")) and not any(map(is_hidden, parts)):
            yield ImageFile(path, parts[:-1], entry.filename)


_ENCRYPTED, _UTF_8 = 0x1, 0x800  # flags of a ZIP entry


def _name_of(entry: zipfile.ZipInfo) -> str:
    """Return an entry's path. Some archivers write backslashes, or UTF-8 without the flag for it."""
    name = entry.filename.replace("\\", "/")
    if not entry.flag_bits & _UTF_8:
        with contextlib.suppress(UnicodeError):
            return name.encode("cp437").decode()
    return name


def _archive(path: Path) -> zipfile.ZipFile:
    """Return the open archive, because each opening reads the list of all entries."""
    found = path.stat()
    return _open_archive(path, (found.st_ino, found.st_mtime_ns, found.st_size, os.getpid()))


@lru_cache(maxsize=4)
def _open_archive(path: Path, _version: tuple[int, ...]) -> zipfile.ZipFile:
    return zipfile.ZipFile(path)
