"""A real Flower server and its clients, without TLS. Run ``make flower`` first.

This uses ``start_server``, whose clients stay alive and keep their optimizer state. Flower's newer
runtime starts a process for each round. Frozen tensors are not sent.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from parts.arena.workloads import Workload
from parts.finetuning.sites import SITES, Case, Row, Site, in_processes, mean_rows
from torchbft.net.ports import free_ports

STRATEGIES = ("FedAvg", "FedAvgM", "MultiKrum")
HOST = "127.0.0.1"
ENVIRONMENT = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1", "no_proxy": HOST}


def train(case: Case, work: Workload) -> list[Row]:
    """Return the clients' mean rows. Each has a quarter of the server's time as its node's."""
    os.environ.update(ENVIRONMENT)
    import flwr.client
    import flwr.server

    logging.getLogger("flwr").setLevel(logging.ERROR)
    (port,) = free_ports(1)
    clients = [partial(_client, flwr, case, work, port, index) for index in range(SITES)]
    seconds, *curves = in_processes([partial(_server, flwr, case, work, port), *clients])
    pairs = zip(mean_rows(curves), seconds, strict=True)
    return [row | {"node": spent / SITES} for row, spent in pairs]


def _sent(model: nn.Module) -> list[Tensor]:
    tensors = model.state_dict(keep_vars=True).values()
    return [x.detach() for x in tensors if x.requires_grad or not isinstance(x, nn.Parameter)]


def _server(flwr: Any, case: Case, work: Workload, port: int) -> list[float]:
    start = [each.numpy() for each in _sent(Site(case, work, None).model)]
    times: list[float] = []
    kinds = flwr.server.strategy
    create = {
        "FedAvg": kinds.FedAvg,
        "FedAvgM": partial(kinds.FedAvgM, server_momentum=case.momentum),
        "MultiKrum": partial(kinds.Krum, num_malicious_clients=1, num_clients_to_keep=SITES - 1),
    }[case.method]
    strategy = create(
        min_fit_clients=SITES,
        min_available_clients=SITES,
        fraction_evaluate=0.0,
        initial_parameters=flwr.common.ndarrays_to_parameters(start),
        evaluate_fn=lambda *_: times.append(time.process_time()),
        on_fit_config_fn=lambda number: {"round": number},
    )
    config = flwr.server.ServerConfig(work.rounds + 1)  # the last only delivers the final model
    flwr.server.start_server(server_address=f"{HOST}:{port}", config=config, strategy=strategy)
    return [each - times[0] for each in times[1:-1]]


def _client(flwr: Any, case: Case, work: Workload, port: int, index: int) -> list[Row]:
    site = Site(case, work, index)

    class Client(flwr.client.NumPyClient):
        def fit(self, arrays: list[Any], config: dict[str, int]) -> tuple[Any, ...]:
            tensors = _sent(site.model)
            for tensor, values in zip(tensors, arrays, strict=True):
                tensor.copy_(torch.as_tensor(values))
            for module in site.model.modules():
                if hasattr(module, "running_var"):  # server momentum can make it negative
                    module.running_var.abs_()
            if config["round"] > 1:
                site.record(index)
            if config["round"] <= work.rounds:
                site.train_round()
            return [each.numpy() for each in tensors], 1, {}

    _wait_for(port)
    address = f"{HOST}:{port}"
    flwr.client.start_client(server_address=address, client=Client().to_client(), insecure=True)
    return site.rows


def _wait_for(port: int) -> None:
    while True:
        with suppress(OSError), socket.create_connection((HOST, port)):
            return
        time.sleep(0.2)
