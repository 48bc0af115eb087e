"""A headless Chromium, spoken to over its pipe (DevTools protocol): pages of 127.0.0.1 in a window of any size."""

import base64
import contextlib
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

PROGRAM = shutil.which("chromium") or shutil.which("chromium-browser")
GUARD_S = 120
QUIET = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)


class Browser:
    """Use within `running_browser`. All calls block."""

    def __init__(self, orders: int, answers: int) -> None:
        self._orders, self._answers = orders, os.fdopen(answers, "rb", buffering=0)
        self._read = b""
        self._last_id = 0
        self._session = ""

    def call(self, method: str, **params: Any) -> dict[str, Any]:
        self._last_id += 1
        order = {"id": self._last_id, "method": method, "params": params}
        if self._session:
            order["sessionId"] = self._session
        os.write(self._orders, json.dumps(order).encode() + b"\0")
        while (answer := self._next()).get("id") != self._last_id:
            pass
        assert "error" not in answer, answer
        return answer["result"]

    def _next(self) -> dict[str, Any]:
        while b"\0" not in self._read:
            data = self._answers.read(1 << 16)
            assert data, "the browser has ended"
            self._read += data
        line, _, self._read = self._read.partition(b"\0")
        return json.loads(line)

    def open(
        self, url: str, *, width: int, height: int = 1000, scheme: str = "light", downloads: Path | None = None
    ) -> None:
        """Show `url` in a new tab, with no cookies or other state of earlier tabs, and wait until it has loaded."""
        self._session = ""
        context = self.call("Target.createBrowserContext")["browserContextId"]
        if downloads is not None:
            self.call(
                "Browser.setDownloadBehavior", behavior="allow", downloadPath=str(downloads), browserContextId=context
            )
        target = self.call("Target.createTarget", url="about:blank", browserContextId=context)["targetId"]
        self._session = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 600
        )
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        self.call("Page.navigate", url=url)  # answers when the response begins, before the document has a body
        self.wait_for("document.readyState === 'complete'")

    def evaluate(self, script: str) -> Any:
        """Return the value of an expression; of a promise, when it is there."""
        result = self.call("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in result, result
        return result["result"].get("value")

    def wait_for(self, condition: str) -> None:
        """Return when a condition holds. Raises `AssertionError` when it never does."""
        self.evaluate(
            f"new Promise((done, fail) => {{ setTimeout(() => fail('never'), {GUARD_S * 1000}); "
            f"const look = () => ({condition}) ? done(true) : setTimeout(look, 20); look() }})"
        )

    def screenshot(self, path: Path) -> None:
        """Write the whole page as PNG."""
        image = self.call("Page.captureScreenshot", captureBeyondViewport=True)["data"]
        path.write_bytes(base64.b64decode(image))


@contextlib.contextmanager
def running_browser(profile: Path) -> Iterator[Browser]:
    """Start a browser with an empty `profile`; it ends with the context."""
    assert PROGRAM is not None
    order_reader, orders = os.pipe()
    answers, answer_writer = os.pipe()
    may = ["--no-sandbox"] if os.getuid() == 0 else []  # it does not start as root with one
    # It reads from descriptor 3 and writes to 4.
    shell = f'exec "$@" 3<&{order_reader} 4>&{answer_writer}'
    command = ["bash", "-c", shell, "-", PROGRAM, *QUIET, *may, f"--user-data-dir={profile}", "--remote-debugging-pipe"]
    with subprocess.Popen(
        command, pass_fds=(order_reader, answer_writer), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as process:
        os.close(order_reader)
        os.close(answer_writer)
        try:
            browser = Browser(orders, answers)
            yield browser
            browser._session = ""
            browser.call("Browser.close")
        finally:
            process.kill()
            os.close(orders)
            browser._answers.close()


BROKEN_TEXT = """(() => {
  const found = [];
  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  for (let text; (text = walker.nextNode()); ) {
    const box = text.parentElement.closest("td, th, .wide, section, figure") ?? document.body;
    const frame = box.getBoundingClientRect();
    const right = Math.min(frame.right, document.documentElement.clientWidth);
    for (const word of text.data.matchAll(/[\\p{L}\\p{N}]+/gu)) {
      const range = new Range();
      range.setStart(text, word.index);
      range.setEnd(text, word.index + word[0].length);
      const lines = [...range.getClientRects()];
      const token = text.data.slice(0, word.index).match(/\\S*$/)[0] + text.data.slice(word.index).match(/\\S*/)[0];
      const mayBreak = token.length > 20 || text.parentElement.closest("code, pre");
      const isOutside = lines.some((line) => line.right > right + 1 || line.left < frame.left - 1);
      if (isOutside) found.push(`overflows: ${word[0]}`);
      if (lines.length > 1 && !mayBreak) found.push(`is squeezed: ${word[0]}`);
    }
  }
  return found;
})()"""
"""Lists the words that leave their box or the window, and the ordinary words that are broken across lines."""
