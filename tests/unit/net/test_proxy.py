"""Which connections use the proxy, and how its failures are reported."""

import asyncio
import base64
from types import SimpleNamespace

import pytest

from torchbft.net import proxy
from torchbft.net.proxy import HopError, connect_through, https_context, proxy_for


@pytest.mark.parametrize(
    ("exceptions", "host", "is_proxied"),
    [
        ("", "relay.test", True),
        ("", "127.0.0.1", False),
        ("*", "relay.test", False),
        ("other.test, .Relay.test", "a.relay.test", False),
        ("*.relay.test", "a.relay.test", False),
        ("relay.test", "myrelay.test", True),
        ("relay.test:443", "relay.test", False),
        ("relay.test:80", "relay.test", True),
        ("10.0.0.0/8", "10.1.2.3", False),
        ("10.0.0.0/8", "11.1.2.3", True),
        ("[fd00::1]", "fd00::1", False),
    ],
)
def test_no_proxy(monkeypatch, exceptions, host, is_proxied):
    monkeypatch.setattr("os.environ", {"HTTPS_PROXY": "proxy.test:3128", "NO_PROXY": exceptions})
    assert bool(proxy_for(host, 443)) == is_proxied


def ask(reply):
    """Return the request that a proxy with this reply gets, and the first bytes of the tunnel."""
    requests = []
    proxy._login.cache_clear()  # a port can come up twice

    async def answer(reader, writer):
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(reply)
        writer.close()

    async def main():
        async with await asyncio.start_server(answer, "127.0.0.1") as server:
            url = f"http://ann:s%40cr/et@127.0.0.1:{server.sockets[0].getsockname()[1]}/"
            with await connect_through(url, "relay.test", 443) as sock:
                return requests[0], await asyncio.get_running_loop().sock_recv(sock, 100)

    return asyncio.run(main())


def test_credentials_are_sent_and_the_tunnels_first_bytes_are_kept():
    request, first = ask(b"HTTP/1.0 200 OK\r\n\r\nhello")
    assert request.startswith(b"CONNECT relay.test:443 ")
    assert base64.b64encode(b"ann:s@cr/et") in request
    assert first == b"hello"


@pytest.mark.parametrize(
    "reply",
    [b"", b"SSH-2.0\r\n", b"x" * 20_000, *(b"HTTP/1.1 %d X\r\n\r\n" % x for x in (403, 407, 503))],
    ids=lambda reply: repr(reply[:12]),
)
def test_a_failure_names_the_proxy_but_not_its_password(reply):
    with pytest.raises(HopError, match=r"proxy 127\.0\.0\.1") as caught:
        ask(reply)
    assert caught.value.hint
    assert "cr/et" not in str(caught.value)


@pytest.mark.parametrize("url", ["socks5://ann:secret@proxy.test", "http://ann:secret", "http://"])
def test_an_unusable_url_is_not_repeated(url):
    with pytest.raises(HopError) as caught:
        asyncio.run(connect_through(url, "relay.test", 443))
    assert "secret" not in str(caught.value)


def test_an_unreadable_authority_is_named(monkeypatch, tmp_path):
    monkeypatch.setenv("CURL_CA_BUNDLE", str(tmp_path / "missing.pem"))
    with pytest.raises(HopError, match="CURL_CA_BUNDLE"):
        https_context()


@pytest.mark.parametrize(
    ("reply", "named"),
    [
        (b'401 X\r\nWWW-Authenticate: Basic realm="a, b"', "rejects the user or password"),
        (b"407 X\r\nProxy-Authenticate: Negotiate, NTLM", "only Negotiate or NTLM"),
        (b"407 X\r\nProxy-Authenticate: NTLM\r\nProxy-Authenticate: basic", "rejects the user"),
        (b"302 X\r\nLocation: http://login.test/?token=1", "redirects to http://login.test/ "),
    ],
)
def test_the_cause_of_a_rejection_is_named(reply, named):
    with pytest.raises(HopError, match=named):
        ask(b"HTTP/1.1 %s\r\n\r\n" % reply)


def test_a_rejected_password_is_sent_again_only_after_long_pauses(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(proxy, "time", clock)
    logins = []

    async def reject(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        logins.append(clock.now)
        writer.write(b"HTTP/1.1 407 X\r\n\r\n")
        writer.close()

    async def main():
        async with await asyncio.start_server(reject, "127.0.0.1") as server:
            url = f"http://ann:old@127.0.0.1:{server.sockets[0].getsockname()[1]}"
            for now in range(0, 8000, 20):
                clock.now = now
                attempts = (connect_through(url, "relay.test", 443) for _ in range(5))
                errors = await asyncio.gather(*attempts, return_exceptions=True)
                assert all("password" in str(error) for error in errors)

    asyncio.run(main())
    assert logins == [0, 60, 660, 4260, 7860]
