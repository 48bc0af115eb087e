"""Images as sites have them: their contrast, their folders, and files that are not read."""

import io
import shutil
import struct
import zipfile
import zlib
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from peer.errors import ConfigError
from peer.readers.media import ImageFile, image_files
from peer.tasks.pretrained.image_folders import ask_image_classes, described, labelled

RAMP = np.tile(np.linspace(0, 1, 256), (64, 1))
GREY = (RAMP * 255).round()


def seen(folder: Path, image: Image.Image, name: str, *, stretches: bool = True, **options: object) -> np.ndarray:
    image.save(folder / name, **options)
    return np.asarray(ImageFile(folder / name, ()).read(stretches=stretches))[..., 0].astype(int)


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("12 bits.png", (RAMP * 4095).astype("uint16")),
        ("16 bits.png", (RAMP * 65_535).astype("uint16")),
        ("big-endian.tif", (RAMP * 1000 + 30_000).astype(">u2")),
        ("signed.tif", (RAMP * 2000 - 1000).astype("int32")),
        ("negative.tif", (RAMP - 5).astype("float32")),
        ("tiny.tif", (RAMP * 1e-6).astype("float32")),
    ],
)
def test_an_image_with_more_bits_is_scaled_from_its_range(tmp_path: Path, name: str, values: np.ndarray) -> None:
    assert np.abs(seen(tmp_path, Image.fromarray(values), name) - GREY).max() <= 1


@pytest.mark.parametrize(("fill", "shown"), [(np.nan, 0), (-3.4e38, 0), (-9999, 0), (np.inf, 255), (65_535, 255)])
def test_marks_for_missing_pixels_do_not_set_the_range(tmp_path: Path, fill: float, shown: int) -> None:
    values = (RAMP * 1000).astype("float32")
    values[:20] = fill
    found = seen(tmp_path, Image.fromarray(values), "scan.tif")
    assert np.abs(found[20:] - GREY[20:]).max() <= 1
    assert (found[:20] == shown).all()


def test_hot_pixels_do_not_set_the_range_but_lone_marks_stay(tmp_path: Path) -> None:
    values = (RAMP * 4095).astype("uint16")
    values[0, :3] = 40_000, 50_000, 60_000
    assert np.abs(seen(tmp_path, Image.fromarray(values), "hot.png") - GREY)[1:].max() <= 1
    values[:], values[5, 5] = 0, 1
    assert seen(tmp_path, Image.fromarray(values), "mask.png").sum() == 255


def png(width: int, height: int, rows: bytes, bits: int = 8) -> bytes:
    """An RGB file, also one that Pillow cannot write."""
    chunks = (
        b"IHDR" + struct.pack(">IIBBBBB", width, height, bits, 2, 0, 0, 0),
        b"IDAT" + zlib.compress(rows),
        b"IEND",
    )
    parts = (struct.pack(">I", len(one) - 4) + one + struct.pack(">I", zlib.crc32(one)) for one in chunks)
    return b"\x89PNG\r\n\x1a\n" + b"".join(parts)


def test_twelve_bits_of_colour_keep_their_contrast(tmp_path: Path) -> None:
    row = b"\0" + (RAMP[0].repeat(3) * 4095).astype(">u2").tobytes()
    (tmp_path / "a.png").write_bytes(png(256, 4, row * 4, bits=16))
    assert np.abs(np.asarray(ImageFile(tmp_path / "a.png", ()).read())[0, :, 0] - GREY[0]).max() <= 17


@pytest.mark.parametrize("mode", ["RGBA", "LA", "P"])
@pytest.mark.parametrize(("ink", "ground"), [(0, 255), (255, 0)])
def test_a_drawing_gets_a_background_that_shows_it(tmp_path: Path, mode: str, ink: int, ground: int) -> None:
    drawing = np.full((8, 8, 4), ink, "uint8")
    drawing[..., 3], drawing[2:4, :, 3] = 0, 255
    found = seen(tmp_path, Image.fromarray(drawing).convert(mode), "drawing.png")
    assert (found[2, 0], found[0, 0]) == (ink, ground)


def test_eight_bits_and_released_swarms_keep_their_values(tmp_path: Path) -> None:
    assert seen(tmp_path, Image.fromarray((RAMP * 40).astype("uint8")), "dark.png").max() == 40
    assert seen(tmp_path, Image.fromarray((RAMP * 4095).astype("uint16")), "x.png", stretches=False).max() == 16


def write(folder: Path, *names: str) -> str:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(
            png(1, 2, b"\0\0\0\0\0\xff\xff\xff") if name.endswith("png") else bytes(128) + b"DICM"
        )
    return str(folder)


def classes_in(path: str, given: str = "") -> list[str]:
    return ask_image_classes(lambda _question, proposed, _parameter="": given or proposed, [path])


LAYOUTS = {
    "parts": "train/cat train/dog val/cat val/dog test/cat",
    "other names": "set/seg_train/cat set/seg_train/dog set/Validation/dog",
    "test without classes": "train/cat train/dog test",
    "parts in classes": "cat/train cat/val dog/train dog/val",
    "years in classes": "cat/2023 cat/2024 dog/2023 dog/2024",
    "NAS": "cat dog cat/@eaDir/1.png @eaDir #recycle #snapshot/a/cat @Recycle .@__thumb $RECYCLE.BIN lost+found",
    "archiver": "pets/cat pets/dog __MACOSX/pets/cat",
}


@pytest.mark.parametrize("as_archive", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_classes_are_found(tmp_path: Path, layout: str, as_archive: bool) -> None:
    path = write(tmp_path / "photos", *(f"{folder}/1.png" for folder in LAYOUTS[layout].split()))
    path = shutil.make_archive(path, "zip", path) if as_archive else path
    assert classes_in(path) == ["cat", "dog"]
    assert set(labelled(image_files(path).sound, ["cat", "dog"]).labels) == {0, 1}


def test_val_is_held_out_and_test_is_left_out_also_if_train_is_a_class(tmp_path: Path) -> None:
    path = write(tmp_path, "test/bus/1.png", "train/bus/2.png", "train/train/3.png", "val/bus/4.png")
    assert classes_in(path) == classes_in(f"{path}/train") == ["bus", "train"]
    files, labels, is_held_out, _ = labelled(image_files(path).sound, ["bus", "train"])
    assert ([file.path.stem for file in files], labels, is_held_out) == (
        ["2", "3", "4"],
        [0, 1, 0],
        [False, False, True],
    )
    assert labelled(image_files(path).sound, ["test", "train", "val"]).labels == [0, 1, 1, 2], "a released swarm"


@pytest.mark.parametrize(
    ("names", "said"),
    [
        (
            "north/cat/1.png north/dog/1.png south/cat/1.png south/dog/1.png",
            r'classes=\["north", "south"\].*"cat", "dog"',
        ),
        ("cat/1.png dog/1.png fox/IM0001", r"IM0001: this format is not read, so the folder 'fox'.*--param 'classes="),
    ],
)
def test_a_doubt_about_the_classes_stops_until_they_are_named(tmp_path: Path, names: str, said: str) -> None:
    path = write(tmp_path, *names.split())
    with pytest.raises(ConfigError, match=said):
        classes_in(path)
    assert classes_in(path, "cat, dog") == ["cat", "dog"]


def test_parts_without_classes_are_no_classes(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="a folder for each class"):
        classes_in(write(tmp_path, "train/1.png", "val/1.png"))


def test_a_linked_folder_counts_once(tmp_path: Path) -> None:
    write(tmp_path, "photos/cat/1.png", "archive/fox/1.png")
    (tmp_path / "photos/fox").symlink_to("../archive/fox")
    (tmp_path / "photos/cat/loop").symlink_to("..")
    assert [file.folders for file in image_files(str(tmp_path / "photos")).sound] == [("cat",), ("fox",)]


def test_the_description_counts_classes_and_names_what_is_not_read(tmp_path: Path) -> None:
    path = write(tmp_path, "a/1.png", "a/2.png", "a/3.HEIC", "a/4.dcm", "a/IM5", "a/Thumbs.db", "a/6.pdf")
    (tmp_path / "b").mkdir()
    Image.fromarray((RAMP * 500).astype("uint16")).save(tmp_path / "b/scan.png")
    assert list(described(image_files(path), ["a", "b", "c"], stretches=False)) == [
        "read    3 images: a 2, b 1, c 0",
        "range   in 3 of them: 1 x 2 to 256 x 64 pixels; values 0 to 500, which the model sees as 0 to 255 of 255",
        f"warning 1 of these 3 images have almost no contrast, such as {path}/b/scan.png",
        f"warning 4 files are left out, because their format is not read (DICOM 3, HEIC 1), such as {path}/a/3.HEIC; "
        "convert images to PNG or JPEG",
    ]
    with pytest.raises(ConfigError, match=r"no images.*HEIC 1"):
        image_files(f"{path}/a/*.HEIC")


@pytest.mark.parametrize(
    ("size", "said"), [((16_000, 16_000), "250,000,000 pixels"), ((10**5, 10**5), "250,000,000"), ((1, 9999), "ratio")]
)
def test_an_image_beyond_the_limits_is_rejected_by_its_header(tmp_path: Path, size: tuple[int, int], said: str) -> None:
    (tmp_path / "large.png").write_bytes(png(*size, b""))
    with pytest.raises(ConfigError, match=rf"large\.png: .*{said}"):
        image_files(str(tmp_path))
    (tmp_path / "large.png").write_bytes(png(16_320, 12_240, b""))  # a camera of 200 million pixels
    assert image_files(str(tmp_path)).sound


def test_an_archive_is_opened_once_and_again_when_it_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def pack(*names: str) -> None:
        content = io.BytesIO()
        with zipfile.ZipFile(content, "w") as archive:
            for name in names:
                archive.writestr(name, png(1, 1, bytes(4)))
        (tmp_path / "a.zip").write_bytes(content.getvalue().replace(b"Hx", "é".encode()))  # UTF-8 without its flag

    pack("cat\\1.png", "cat/2.png", "cafHx/3.png")
    opened, start = [], zipfile.ZipFile.__init__
    monkeypatch.setattr(zipfile.ZipFile, "__init__", lambda *given: (opened.append(1), start(*given))[1])
    files = image_files(str(tmp_path / "a.zip")).sound
    assert [(file.folders, file.read().size) for file in files] == [
        ((name,), (1, 1)) for name in ("café", "cat", "cat")
    ]
    assert len(opened) == 1
    pack("dog/1.png")
    assert [file.folders for file in image_files(str(tmp_path / "a.zip")).sound] == [("dog",)]


@pytest.mark.parametrize("is_zipped", [False, True])
def test_cut_images_are_left_out_and_all_are_named(tmp_path: Path, is_zipped: bool) -> None:
    folder = tmp_path / "photos"
    folder.mkdir()
    image = Image.fromarray(np.random.default_rng(0).integers(0, 256, (64, 64, 3), dtype=np.uint8))
    for suffix in ("jpg", "png", "gif", "bmp", "tiff", "webp"):
        image.save(folder / f"whole.{suffix}")
        content = (folder / f"whole.{suffix}").read_bytes()
        (folder / f"whole-with-trailer.{suffix}").write_bytes(content + b"of a camera")
        for size in (0, 20, len(content) // 2, len(content) - 100):
            (folder / f"cut-{size}.{suffix}").write_bytes(content[:size])
    found = image_files(shutil.make_archive(str(folder), "zip", folder) if is_zipped else str(folder))
    assert ["whole" in (file.entry or file.path.name) for file in found.sound] == [True] * 12
    assert all(path.name in " ".join(found.left_out()) for path in folder.glob("cut*"))


def test_a_folder_gets_the_only_class_that_it_spells() -> None:
    classes = ["Ankle boot", "T-shirt/top", "sea lion", "sea_lion", "A+"]
    folders = [("ankle_boot",), ("AnkleBoot",), ("t_shirt_top",), ("sea_lion",), ("ankle_boot", "A+")]
    assert labelled([ImageFile(Path("a"), one) for one in folders], classes).labels == [0, 0, 1, 3, 4]
    for name in ("Sea-Lion", "A-"):
        with pytest.raises(ConfigError, match="not in a folder named after a class"):
            labelled([ImageFile(Path("a"), (name,))], classes)
