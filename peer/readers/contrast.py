"""Converts an image to the 8-bit RGB that models expect. An export contains this code.

The rule depends only on the image, so every site gets the same pixels from the same file.

Of a colour image with 16 bits, only the upper 8 are read.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

MAX_PIXELS = 250_000_000  # the largest cameras have 200 million
MAX_16_BIT = 65_535
CLIPPED = 0.1  # percent of the pixels at each end, so that a few hot pixels do not set the range
BLOCK = 1 << 20  # values that are converted at once, and about as many decide the range
BRIGHT = 192  # a drawing without darker pixels would vanish on white


def in_rgb(image: Image.Image, *, stretches: bool) -> Image.Image:
    """Return a newly opened image upright and in 8-bit RGB. An opaque image with 8 bits keeps its values.

    With `stretches`, an image with more bits is scaled from its own range, and a transparent one gets a background.
    Otherwise 16 bits are scaled from 0 to 65,535, and transparency is ignored.
    """
    is_deep_colour = image.format in ("PNG", "TIFF") and ";16" in str(getattr(image, "tile", ""))
    image = ImageOps.exif_transpose(image)
    if image.mode[0] in "IF":
        scaled = _stretched(np.asarray(image)) if stretches else _from_zero(image)
        return Image.fromarray(scaled).convert("RGB")
    if stretches and image.has_transparency_data:
        image = _on_background(image.convert("RGBA"))
    image = image.convert("RGB")
    return Image.fromarray(_stretched(np.asarray(image))) if stretches and is_deep_colour else image


def _stretched(values: NDArray[Any]) -> NDArray[np.uint8]:
    """Scale the range of `values` to 0..255. NaN becomes 0."""
    low, high = _range_of(values.reshape(-1))
    scaled = np.zeros(values.size, dtype=np.uint8)
    for start in range(0, values.size if low < high else 0, BLOCK):
        chunk = values.reshape(-1)[start : start + BLOCK].astype(np.float64).clip(low, high)
        scaled[start : start + BLOCK] = np.nan_to_num((chunk - low) / (high - low) * 255).round()
    return scaled.reshape(values.shape)


def _range_of(values: NDArray[Any]) -> tuple[float, float]:
    finite = values[np.isfinite(values)] if values.dtype.kind == "f" else values
    if not finite.size:
        return 0.0, 0.0
    known = _without_fill(finite[:: finite.size // BLOCK | 1])
    low, high = map(float, np.percentile(known, [CLIPPED, 100 - CLIPPED], method="nearest"))
    return (low, high) if low < high else (float(finite.min()), float(finite.max()))  # a few marks on a plain ground


def _without_fill(values: NDArray[Any]) -> NDArray[Any]:
    """Drop the smallest or largest value if it is far from all others, as the marks for missing pixels are."""
    for extreme in (values.min(), values.max()):
        others = values[values != extreme]
        if others.size:
            low, high = float(others.min()), float(others.max())
            gap = max(low - float(extreme), float(extreme) - high)
            values = others if 0 < 2 * (high - low) < gap else values
    return values


def _from_zero(image: Image.Image) -> NDArray[np.uint8]:
    values = np.asarray(image, dtype=np.float64)
    brightest = MAX_16_BIT if image.mode[0] == "I" else max(1.0, float(values.max()))
    return (values.clip(0) * (255 / brightest)).round().astype(np.uint8)


def _on_background(image: Image.Image) -> Image.Image:
    """Put an RGBA image on white, or on black if all that is visible is bright."""
    visible = np.asarray(image.convert("L"))[np.asarray(image.getchannel("A")) > 0]
    colour = "black" if visible.size and visible.min() >= BRIGHT else "white"
    return Image.alpha_composite(Image.new("RGBA", image.size, colour), image)
