"""Records a command on a pseudo-terminal, and writes its screens as a GIF. It knows the escapes that rich uses."""

import os
import pty
import re
import select
import subprocess
import sys
import termios
import time
from collections.abc import Sequence
from pathlib import Path

from matplotlib import font_manager
from PIL import Image, ImageColor, ImageDraw, ImageFont
from rich.console import Console
from rich.text import Text

COLUMNS, ROWS = 100, 30
EVERY_S = 1.0  # between two pictures of the screen
FRAME_MS, FIRST_MS, LAST_MS = 300, 800, 8000
QUIET_S = 0.05  # the command has finished a drawing
FONT_PIXELS, MARGIN_PIXELS = 15, 18
PAPER, INK, SOFT = "#16212a", "#e6edf2", "#9db0bf"
COLOURS = {1: "#f2877a", 2: "#55c7ba", 3: "#f2b661"}  # red, green and yellow
SHADES = 12
SECONDS = re.compile(r"\d+ s, ")  # screens that differ only in this count as one
CONTROL = re.compile(r"(\r\n|\r|\x1b\[2K|\x1b\[1A|\x1b\[\?25[hl])")


def screens_of(command: Sequence[str], folder: Path) -> list[list[Text]]:
    """Run the command in `folder`, and return each different screen. Raises `CalledProcessError`."""
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (ROWS, COLUMNS))
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": str(COLUMNS), "LINES": str(ROWS)}
    environment["PATH"] = os.pathsep.join((str(Path(sys.executable).parent), *os.get_exec_path()))  # as if activated
    output, outputs, next_s = b"", [], 0.0
    with subprocess.Popen(command, cwd=folder, env=environment, stdin=theirs, stdout=theirs, stderr=theirs) as process:  # noqa: S603  # our own
        while True:
            has_ended = process.poll() is not None
            if select.select([ours], [], [], QUIET_S)[0]:
                output += os.read(ours, 1 << 16)
            elif has_ended:
                break
            elif time.monotonic() >= next_s:
                outputs.append(output)
                next_s = time.monotonic() + EVERY_S
    os.close(ours)
    os.close(theirs)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command, output)
    screens = (_screen(one.decode()) for one in [*outputs, output])
    return list({SECONDS.sub("", "\n".join(line.plain for line in screen)): screen for screen in screens}.values())


def _screen(output: str) -> list[Text]:
    """Return the lines of a terminal after this output. Text is only ever written at the end of the last line."""
    lines = [""]
    for part in CONTROL.split(output):
        if part == "\r\n":
            lines.append("")
        elif part == "\x1b[2K":
            lines[-1] = ""
        elif part == "\x1b[1A":
            lines.pop()
        elif not CONTROL.fullmatch(part):
            lines[-1] += part
    texts = map(Text.from_ansi, lines)
    return [row for text in texts for row in text.divide(range(COLUMNS, len(text), COLUMNS))]


def write_gif(typed: str, screens: Sequence[Sequence[Text]], path: Path) -> None:
    """Write the screens, which begin with the prompt and the command `typed`."""
    prompt = Text.assemble(("$ ", "dim"), (typed, "bold"))
    frames = [_picture([prompt, *screen][-ROWS:]) for screen in screens]
    palette = _palette()
    first, *rest = (frame.quantize(palette=palette, dither=Image.Dither.NONE) for frame in frames)
    durations = [FIRST_MS, *[FRAME_MS] * (len(rest) - 1), LAST_MS]
    first.save(path, save_all=True, append_images=rest, duration=durations, loop=0, optimize=True)


def _palette() -> Image.Image:
    """Return a palette with steps from the background to each colour, for the edges of letters."""
    paper, inks = ImageColor.getrgb(PAPER), map(ImageColor.getrgb, (INK, SOFT, *COLOURS.values()))
    steps = [(ink, step / SHADES) for ink in inks for step in range(SHADES + 1)]
    palette = Image.new("P", (1, 1))
    palette.putpalette([round(a + share * (b - a)) for ink, share in steps for a, b in zip(paper, ink, strict=True)])
    return palette


def _picture(lines: Sequence[Text]) -> Image.Image:
    fonts = {
        is_bold: ImageFont.truetype(font_manager.findfont(f"DejaVu Sans Mono:weight={weight}"), FONT_PIXELS)
        for is_bold, weight in ((False, "normal"), (True, "bold"))
    }
    width, height = round(fonts[False].getlength("m")), sum(fonts[False].getmetrics())
    picture = Image.new("RGB", (COLUMNS * width + 2 * MARGIN_PIXELS, ROWS * height + 2 * MARGIN_PIXELS), PAPER)
    pen, console = ImageDraw.Draw(picture), Console()
    for row, line in enumerate(lines):
        for column, letter in enumerate(line.plain):
            style = line.get_style_at_offset(console, column)
            colour = COLOURS.get(style.color.number if style.color else 0, SOFT if style.dim else INK)
            place = (MARGIN_PIXELS + column * width, MARGIN_PIXELS + row * height)
            pen.text(place, letter, colour, fonts[bool(style.bold)])
    return picture
