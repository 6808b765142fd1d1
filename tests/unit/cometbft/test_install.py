"""``torchbft install cometbft``, with a module proxy in a local directory."""

import base64
import io
import shutil
import urllib.request
import zipfile
from http.client import HTTPResponse
from pathlib import Path
from unittest import mock

import pytest

from checks import raises
from torchbft.cli.main import main
from torchbft.cometbft import binary, install
from torchbft.primitives.errors import ConfigError

VERSION = f"{install.TOOLCHAIN}.{install.go_platform()}"


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A user without the checkout."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    monkeypatch.delenv(binary.BINARY_ENV_VAR, raising=False)
    monkeypatch.setattr(binary, "TOOLS", tmp_path / "absent")
    return tmp_path


@pytest.fixture
def toolchain(home: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """No Go is installed, and the proxy has a toolchain whose ``go`` leaves a mark and fails."""
    path = home / "proxy" / "golang.org" / "toolchain" / "@v" / f"{VERSION}.zip"
    path.parent.mkdir(parents=True)
    with zipfile.ZipFile(path, "w") as archive:
        script = f'#!/bin/sh\necho "$@" > {home}/ran\nexit 3\n'
        archive.writestr(f"golang.org/toolchain@{VERSION}/bin/go", script)
    monkeypatch.setenv("PATH", "")
    monkeypatch.setenv("GOPROXY", f"{(home / 'proxy').as_uri()},direct")
    return path


def test_a_toolchain_runs_only_if_it_has_the_pinned_hash(
    home: Path, toolchain: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with raises(ConfigError, "install-checksum"):
        install.install_cometbft(print)
    assert not (home / "ran").exists()
    with zipfile.ZipFile(toolchain) as archive:
        pinned = install.module_hash(archive)
    monkeypatch.setitem(install.TOOLCHAIN_HASHES, install.go_platform(), pinned)
    with raises(ConfigError, "install-failed"):
        install.install_cometbft(print)
    assert (home / "ran").read_text().strip().endswith(f"cometbft@{binary.COMETBFT_VERSION}")
    assert list(binary.install_path().parent.iterdir()) == []


def test_a_missing_or_damaged_download_is_reported(toolchain: Path) -> None:
    for damage in (lambda: toolchain.write_bytes(b"<html>"), toolchain.unlink):
        damage()
        with raises(ConfigError, "install-failed"):
            install.install_cometbft(print)


@pytest.mark.parametrize(
    ("location", "is_sent"),
    [
        ("/moved", True),
        ("https://other.test/go", False),
        ("https://proxy.test:8443/go", False),
        ("http://proxy.test/go", False),
    ],
)
def test_credentials_go_only_to_the_proxy(toolchain, monkeypatch, location, is_sent):
    requests = []

    def respond(handler, connection, request, **options):
        status = "200 OK" if requests else f"302 Found\r\nLocation: {location}"
        requests.append(request)
        stream = io.BytesIO(f"HTTP/1.0 {status}\r\n\r\n".encode() + toolchain.read_bytes())
        response = HTTPResponse(mock.Mock(makefile=lambda mode: stream))
        response.begin()
        return response

    monkeypatch.setattr(urllib.request.AbstractHTTPHandler, "do_open", respond)
    monkeypatch.setenv("GOPROXY", "https://ann:made%2Fup@proxy.test/go,direct")
    with raises(ConfigError, "install-checksum"):
        install.install_cometbft(print)
    basic = "Basic " + base64.b64encode(b"ann:made/up").decode()
    assert requests[0].full_url.startswith("https://proxy.test/go/")
    assert [x.get_header("Authorization") for x in requests] == [basic, basic if is_sent else None]


@pytest.mark.parametrize(
    "start", ["http://ann:secret", "https://ann:secret/x", "https://ann:secret,x", "secret"]
)
def test_unusable_credentials_are_neither_sent_nor_shown(tmp_path, start):
    with (
        mock.patch.dict("os.environ", GOPROXY=f"{start}@proxy.test", no_proxy="*"),
        mock.patch("socket.create_connection", side_effect=AssertionError),
        pytest.raises(ConfigError) as caught,
    ):
        install.fetch_toolchain(tmp_path)
    assert caught.value.code == "install-failed"
    assert "secret" not in caught.value.what


def test_the_log_of_a_failed_build_shows_no_credentials(tmp_path):
    go, lines = tmp_path / "go", []
    go.write_text('#!/bin/sh\necho "reading $GOPROXY: bad token secret"\nexit 1\n')
    go.chmod(0o755)
    install._build(go, tmp_path, {"GOPROXY": "https://secret@proxy.test"}, lines.append)
    assert lines[-1] == "reading https://***@proxy.test: bad token ***"


@pytest.mark.usefixtures("toolchain")
def test_doctor_names_the_command_even_without_a_run_file(
    home: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    main(["doctor", str(home / "run.toml")])
    assert "torchbft install cometbft" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("go") is None, reason="needs Go")
def test_one_command_installs_a_binary_that_nodes_find(home: Path) -> None:
    assert main(["install", "cometbft"]) == 0
    assert binary.find_binary() == binary.install_path()
    assert binary.install_path().is_relative_to(home)
