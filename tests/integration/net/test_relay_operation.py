"""A relay's process: its certificate is renewed, it gets SIGHUP, and it is down for a while."""

import asyncio
import datetime
import json
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from torchbft.cli.main import main
from torchbft.net import proxy
from torchbft.net.ports import free_ports
from torchbft.net.relay.client import RelayClient, RelayRejectedError
from torchbft.net.tasks import TaskSet
from torchbft.primitives.keys import SigningKey
from warm_python import warm_python

KEY = ec.generate_private_key(ec.SECP256R1())
MEMBER = """
import signal, torch, torchbft
from torchbft.pytorch.reporting import notices
notices.RELAY_POLL_SECONDS = 0.1
signal.alarm(120)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters())
torchbft.join("run.toml", model, optimizer, private=True, name="a").begin()
"""


def certificate(name, issuer, days=1):
    now = datetime.datetime.now(datetime.UTC)
    names = (x509.Name.from_rfc4514_string(f"CN={x}") for x in (issuer, name))
    dates = now - datetime.timedelta(9), now + datetime.timedelta(days)
    builder = x509.CertificateBuilder(*names, KEY.public_key(), x509.random_serial_number(), *dates)
    builder = builder.add_extension(x509.BasicConstraints(name != "localhost", None), True)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), False)
    return builder.sign(KEY, hashes.SHA256())


@contextmanager
def relay(*words):
    command = [Path(sys.executable).with_name("torchbft"), "relay", *words]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        try:
            assert b"listens" in process.stdout.readline()
            yield process
        finally:
            process.kill()


def error_of(url):
    with pytest.raises(proxy.HopError) as caught:
        asyncio.run(RelayClient(url, SigningKey.generate(), TaskSet()).dial(bytes(32)))
    return None if caught.type is RelayRejectedError else caught.value


@pytest.mark.parametrize(("encoding", "keychain"), [(Encoding.PEM, True), (Encoding.DER, False)])
def test_a_renewed_certificate_is_served(tmp_path, monkeypatch, encoding, keychain):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(proxy, "_HAS_KEYCHAIN", keychain)
    url = f"https://localhost:{free_ports(1)[0]}"
    chain = Path("chain")
    chain.write_bytes(certificate("localhost", "issuing", days=-1).public_bytes(Encoding.PEM))
    Path("key").write_bytes(KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    Path("authority").write_bytes(certificate("issuing", "root").public_bytes(encoding))
    with relay(url, "--founder", "ab" * 32, "--certificate", chain, "--key", "key") as process:
        assert "SSL_CERT_FILE" in error_of(url).hint
        monkeypatch.setenv("CURL_CA_BUNDLE", str(tmp_path / "authority"))
        assert "renew" in error_of(url).hint
        chain.write_bytes(certificate("localhost", "issuing").public_bytes(Encoding.PEM))
        assert error_of(url) is None
        chain.write_bytes(b"half written")
        process.send_signal(signal.SIGHUP)
        assert any(b"stays in use" in line for line in process.stdout)
        assert error_of(url) is None


@pytest.mark.slow
def test_the_script_and_status_name_a_relay_that_is_down(tmp_path, monkeypatch, capsys):
    def has_warning():
        capsys.readouterr()
        main(["status", "--json"])
        findings = json.loads(capsys.readouterr().out)["health"]["findings"]
        return any(url in finding["text"] and finding["needs_action"] for finding in findings)

    monkeypatch.chdir(tmp_path)
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    lines = (
        f"init --name a --private --relay {url}",
        f"init --name b --port {free_ports(1)[0]}",
        "request --name b",
        "admit run.toml b.request.toml --name a",
        "admit --name b",
    )
    for line in lines:
        assert main(line.split()) == 0
    command = [*warm_python(), "-c", MEMBER]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as script:
        try:
            assert any(url in line for line in script.stderr)
            assert has_warning()
            with relay(url, "--run", "run.toml"):
                assert any("relays again" in line for line in script.stderr)
                assert not has_warning()
        finally:
            main(["leave", "--name", "a"])
            script.kill()
