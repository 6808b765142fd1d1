"""Traffic counters and token buckets."""

from __future__ import annotations

import socket

import pytest

from torchbft.net import metering
from torchbft.net.metering import Meter, Plane, TokenBucket, Traffic


def pair() -> tuple[socket.socket, socket.socket]:
    server = socket.create_server(("127.0.0.1", 0))
    client = socket.create_connection(server.getsockname())
    accepted, _ = server.accept()
    server.close()
    return client, accepted


def receive(sock: socket.socket, count: int) -> None:
    while count:
        count -= len(sock.recv(count))


def test_kernel_counts_are_used_and_outlive_the_socket() -> None:
    client, accepted = pair()
    meter = Meter()
    ours = meter.opened(Plane.PAYLOAD, client)
    client.sendall(b"x" * 5000)
    accepted.sendall(b"y" * 70)
    receive(accepted, 5000)
    receive(client, 70)
    assert meter.total(Plane.PAYLOAD) == Traffic(5000, 70)
    assert meter.total(Plane.CONTROL) == Traffic()
    client.sendall(b"x" * 11)
    ours.wrote(11)
    client.close()
    assert meter.total(Plane.PAYLOAD) == Traffic(5011, 70), (
        "bytes written since the last reading count"
    )
    meter.closed(Plane.PAYLOAD, ours)
    meter.closed(Plane.PAYLOAD, ours)
    assert meter.total(Plane.PAYLOAD) == Traffic(5011, 70)
    accepted.close()


def test_transport_counts_are_used_without_kernel_support(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(metering, "_TCP_INFO", None)
    client, accepted = pair()
    meter = Meter()
    ours = meter.opened(Plane.CONTROL, client)
    ours.wrote(30)
    ours.read(4)
    assert meter.total(Plane.CONTROL) == Traffic(30, 4)
    client.close()
    accepted.close()


def test_congestion_control_can_be_set_and_read() -> None:
    client, accepted = pair()
    assert metering.set_congestion_control(client, "reno")
    assert metering.get_congestion_control(client) == "reno"
    assert not metering.set_congestion_control(client, "no-such-control")
    client.close()
    accepted.close()
    assert metering.get_congestion_control(client) == "unknown"
    assert not metering.set_congestion_control(client, "reno")


def test_a_bucket_refills_up_to_its_burst_and_returns_the_wait() -> None:
    bucket = TokenBucket(rate=10, burst=100)
    assert bucket.spend(100, now=0.0) == 0
    assert bucket.spend(5, now=0.0) == pytest.approx(0.5)
    assert bucket.spend(5, now=1.0) == 0
    assert bucket.spend(100, now=1000.0) == 0, "tokens are capped at the burst"
    assert bucket.spend(1, now=1000.0) == pytest.approx(0.1)


def test_try_spend_may_create_debt_but_fails_while_in_debt() -> None:
    bucket = TokenBucket(rate=10, burst=100)
    assert bucket.try_spend(1000, now=0.0), "any size, once"
    assert not bucket.try_spend(1, now=0.0)
    assert not bucket.try_spend(1, now=89.0), "a denial does not add to the debt"
    assert bucket.try_spend(1, now=90.1)
