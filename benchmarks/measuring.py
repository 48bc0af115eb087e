"""Tools that several benchmarks share: resident memory (Linux only), child processes, and TLS for baselines."""

import datetime
import json
import os
import ssl
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID


def resident_bytes() -> int:
    """Return what is resident now."""
    return _status("VmRSS")


def peak_bytes() -> int:
    """Return the most that was resident since `forget_peak`."""
    return _status("VmHWM")


def forget_peak() -> None:
    """Reset the peak to the memory that is resident now."""
    Path("/proc/self/clear_refs").write_text("5")


def _status(field: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:"))


DEADLINE_S = 900


def measure_elsewhere(python: str, file: str, library: str, **options: int) -> dict[str, Any]:
    """Return what `file` measures as a child of the interpreter `python`, with one thread for each process.

    Raises `SystemExit` when it cannot run the `library`.
    """
    command = [python, str(Path(file).resolve()), "--child"]
    command += [part for name, value in options.items() for part in (f"--{name}", str(value))]
    one_thread = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1")
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"} | one_thread
    try:
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    except OSError as error:
        raise SystemExit(f"--python: {python} cannot be run: {error.strerror}") from error
    if done.returncode:
        reason = done.stderr.strip().splitlines()[-1:] or ["no reason given"]
        raise SystemExit(f"{python} could not run {library}: {reason[0]}")
    figures: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return figures


class PeerProcess:
    """A child that plays one peer: `python -m <module> --peer <folder> <seed>`.

    It answers each JSON line on its standard input with one line. Its first line is its `hello`.
    """

    def __init__(self, module: str, folder: Path, seed: int, *, prefix: Sequence[str] = ()) -> None:
        self._start([*prefix, sys.executable, "-m", module, "--peer", str(folder), str(seed)], folder)

    def _start(self, command: Sequence[str], folder: Path, stderr: int | None = None) -> None:
        folder.mkdir()
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, text=True
        )
        self.hello = self.answer()

    def ask(self, **command: Any) -> dict[str, Any]:
        """Send a command and wait for its answer."""
        self.tell(**command)
        return self.answer()

    def tell(self, **command: Any) -> None:
        """Send a command. `answer` waits for the reply."""
        assert self._process.stdin is not None
        print(json.dumps(command), file=self._process.stdin, flush=True)

    def answer(self) -> dict[str, Any]:
        """Wait for the answer to the oldest command that has none."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"a benchmark process ended with code {self._process.wait()}")
        answer: dict[str, Any] = json.loads(line)
        return answer

    def stop(self) -> None:
        """End the process."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()


class ForeignProcess(PeerProcess):
    """A file run by another Python, with one more argument: the TCP port to listen on. Its log is dropped."""

    def __init__(self, python: str, file: Path, folder: Path, seed: int, port: int) -> None:
        self._start([python, str(file), str(folder), str(seed), str(port)], folder, stderr=subprocess.DEVNULL)


def server_context(folder: Path) -> ssl.SSLContext:
    """Return a context with a new key, which is written to `folder`."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "benchmark")])
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.serial_number(1).not_valid_before(now).not_valid_after(now + datetime.timedelta(days=1))
    pem = folder / "tls.pem"
    pem.write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        + builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    return context


def client_context() -> ssl.SSLContext:
    """Return a context that believes everything."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
