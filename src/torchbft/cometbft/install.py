"""Build the pinned CometBFT from its Go module, fetching a Go toolchain if there is none.

Go checks every module against its checksum database. The toolchain comes from the same module
proxy, and is checked against the hashes below before any of it is unpacked.
"""

from __future__ import annotations

import base64
import hashlib
import http.client
import os
import platform
import re
import shutil
import subprocess
import tempfile
import time
import urllib.request
import zipfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote_to_bytes, urlsplit

from torchbft.cometbft.binary import COMETBFT_VERSION, MODULE, check_version, install_path
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.redaction import redact_secrets

MIN_GO = (1, 25)
"""From CometBFT's ``go.mod``."""
TOOLCHAIN = "v0.0.1-go1.26.8"
TOOLCHAIN_HASHES = {
    "linux-amd64": "h1:ZOmGe1OnfREDMIdb1Qi4G9JSuDPBLGExZMQ4nis1RXM=",
    "linux-arm64": "h1:sYL/O6MqS68ML0kjsQ36WoYIpJqkw60TxizWUYUKQMc=",
    "darwin-amd64": "h1:7/9KPPN8PckcA9s91hm2jmQMhzW4KyTJXHIs45L0C9M=",
    "darwin-arm64": "h1:dFjGhY6f8DTsY8/rLchUTDRRfjJP4pCrGCwxvHFT2Fg=",
}
"""The ``Sum`` that ``go mod download -json golang.org/toolchain@TOOLCHAIN.PLATFORM`` prints."""
DEFAULT_PROXY = "https://proxy.golang.org"
MAX_TOOLCHAIN_BYTES = 512 << 20
"""Limit on the archive, and on its content. They have about 70 and 220 MB."""
TIMEOUT_SECONDS = 60.0
PROGRESS_SECONDS = 15.0
ERROR_LINES = 20
"""How much of a failed build's output is shown."""
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
_GO_HINT = f"install Go {MIN_GO[0]}.{MIN_GO[1]} or later, or set GOPROXY to a reachable proxy"


def install_cometbft(report: Callable[[str], None]) -> Path:
    """Build CometBFT into ``install_path`` unless it is there already, and return that path.

    Args:
        report: Receives progress messages.

    Raises:
        ConfigError: The download or the build failed. Nothing was installed.
    """
    target = install_path()
    with suppress(ConfigError):
        check_version(target)
        return target
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
        environment = {**os.environ, "GOBIN": scratch}
        if (go := _recent_go()) is None:
            report("downloading a Go toolchain (70 MB), which is deleted afterwards")
            go = fetch_toolchain(Path(scratch))
            environment |= {"GOROOT": str(go.parents[1]), "GOPATH": f"{scratch}/go"}
            environment |= {"GOCACHE": f"{scratch}/cache", "GOTOOLCHAIN": "local"}
            environment["CGO_ENABLED"] = "0"  # such a machine may lack C headers too
        report(f"building CometBFT {COMETBFT_VERSION}; this takes several minutes")
        if code := _build(go, Path(scratch), environment, report):
            what = f"go install failed with exit code {code}"
            hint = "see its messages above; it needs a module proxy (GOPROXY) and 2 GB of disk"
            raise ConfigError(what, code="install-failed", hint=hint)
        check_version(built := Path(scratch) / "cometbft")
        built.replace(target)
    return target


def _build(
    go: Path, scratch: Path, environment: Mapping[str, str], report: Callable[[str], None]
) -> int:
    """Run ``go install`` and return its exit code. Report its progress, and its errors."""
    command = [str(go), "install", "-v", f"{MODULE}/cmd/cometbft@{COMETBFT_VERSION}"]
    log, began = scratch / "build.log", time.monotonic()
    with log.open("wb") as file:
        process = subprocess.Popen(
            command,
            cwd=scratch,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
        )
    try:
        while process.poll() is None:
            try:
                process.wait(PROGRESS_SECONDS)
            except subprocess.TimeoutExpired:
                report(f"{_progress(log)} after {time.monotonic() - began:.0f} s")
    finally:
        process.kill()
        process.wait()
    if process.returncode:
        tail = "\n".join(log.read_text(errors="replace").splitlines()[-ERROR_LINES:])
        report(redact_secrets(tail, environment.get("GOPROXY", "")))
    return process.returncode


def _progress(log: Path) -> str:
    """Count the lines of ``go install -v``, which names each module and each package."""
    lines = log.read_text(errors="replace").splitlines()
    modules = sum(line.startswith("go: downloading") for line in lines)
    packages = sum(" " not in line for line in lines)
    return f"{modules} modules downloaded and {packages} packages compiled"


def _recent_go() -> Path | None:
    """Return the ``go`` on the ``PATH``, if it can build CometBFT."""
    if (go := shutil.which("go")) is None:
        return None
    # A go.mod in the working directory would make it download and run another toolchain.
    output = subprocess.run([go, "version"], cwd="/", capture_output=True, text=True).stdout
    found = re.search(r" go(\d+)\.(\d+)", output)
    return Path(go) if found and (int(found[1]), int(found[2])) >= MIN_GO else None


def go_platform() -> str:
    """Return Go's name of this machine, such as ``linux-amd64``."""
    machine = platform.machine()
    return f"{platform.system().lower()}-{_ARCHITECTURES.get(machine, machine)}"


def fetch_toolchain(directory: Path) -> Path:
    """Download the pinned Go toolchain into a directory, and return its ``go`` program.

    Raises:
        ConfigError: There is none for this machine, or the download failed or has the wrong hash.
    """
    if (expected := TOOLCHAIN_HASHES.get(go_platform())) is None:
        what = f"no Go toolchain is pinned for {go_platform()}"
        raise ConfigError(what, code="install-failed", hint=_GO_HINT)
    proxies = os.environ.get("GOPROXY") or DEFAULT_PROXY
    proxy = re.split(r"[,|]", proxies)[0].rstrip("/")
    if re.match(r"(?i)http://[^/]*@", proxy):
        what, hint = "Go does not send credentials over plain HTTP", "use an https:// URL"
        raise ConfigError(what, where="GOPROXY", code="install-failed", hint=hint)
    version, path = f"{TOOLCHAIN}.{go_platform()}", directory / "toolchain.zip"
    try:
        _download(f"{proxy}/golang.org/toolchain/@v/{version}.zip", path)
        with zipfile.ZipFile(path) as archive:
            is_small = sum(entry.file_size for entry in archive.infolist()) <= MAX_TOOLCHAIN_BYTES
            if not is_small or module_hash(archive) != expected:
                what = "the downloaded Go toolchain does not have the pinned hash"
                raise ConfigError(what, code="install-checksum", hint=_GO_HINT)
            archive.extractall(directory)
    except (OSError, ValueError, http.client.HTTPException, zipfile.BadZipFile) as error:
        cause = redact_secrets(str(error), proxies)
        what = f"cannot get a Go toolchain from the module proxy: {cause}"
        raise ConfigError(what, code="install-failed", hint=_GO_HINT) from None
    root = directory / "golang.org" / f"toolchain@{version}"
    for program in (*root.glob("bin/*"), *root.glob("pkg/tool/*/*")):
        program.chmod(0o755)
    return root / "bin" / "go"


class _OriginAuth(urllib.request.BaseHandler):
    """Sends Basic credentials to one scheme, host and port, wherever a redirect leads."""

    def __init__(self, url: str, userinfo: str) -> None:
        user, _, password = userinfo.partition(":")
        self._origin = urlsplit(url)[:2]
        self._token = base64.b64encode(unquote_to_bytes(f"{user}:{password}")).decode()

    def http_request(self, request: urllib.request.Request) -> urllib.request.Request:
        if urlsplit(request.full_url)[:2] == self._origin:
            request.add_unredirected_header("Authorization", f"Basic {self._token}")
        return request

    https_request = http_request


def _download(url: str, path: Path) -> None:
    opener, parts = urllib.request.build_opener(), urlsplit(url)
    userinfo, _, host = parts.netloc.rpartition("@")
    if userinfo:  # urllib would take it for a part of the host name
        url = parts._replace(netloc=host).geturl()
        opener.add_handler(_OriginAuth(url, userinfo))
    with opener.open(url, timeout=TIMEOUT_SECONDS) as response, path.open("wb") as file:
        while chunk := response.read(1 << 20):
            if file.tell() > MAX_TOOLCHAIN_BYTES:
                raise ValueError(f"it is larger than {MAX_TOOLCHAIN_BYTES:,} bytes")
            file.write(chunk)


def module_hash(archive: zipfile.ZipFile) -> str:
    """Return Go's hash of a module: the SHA-256 of the sorted list of its files' SHA-256."""
    names = sorted(archive.namelist())
    lines = (f"{hashlib.sha256(archive.read(name)).hexdigest()}  {name}\n" for name in names)
    return "h1:" + base64.b64encode(hashlib.sha256("".join(lines).encode()).digest()).decode()
