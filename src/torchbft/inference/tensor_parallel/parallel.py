"""``parallelize``, and the model that it returns. ``module.py`` has the ranks' protocol."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from copy import copy
from functools import cache, partial, wraps
from threading import BrokenBarrierError
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from torchbft.distributed.process_group import get_process_group
from torchbft.inference.drafting import TIMEOUT_SHARE, try_draft
from torchbft.inference.eight_bits import eight_bit_copy
from torchbft.inference.tensor_parallel import kv_cache
from torchbft.inference.tensor_parallel.lookahead import Lookahead, TextDrafter, settings_of
from torchbft.inference.tensor_parallel.module import GroupPeers, TensorParallelRank
from torchbft.inference.tensor_parallel.sharding import Plan
from torchbft.inference.tensor_parallel.thread_group import Tamper, ThreadGroup, ThreadRank
from torchbft.primitives.errors import PreconditionError


class Parallel(nn.Module):
    """A model that several ranks compute together. Create it with ``parallelize``.

    Args:
        members: The ranks that run in this process.
        meeting: The group that connects them, if they are threads.
        patience: The seconds for which the other ranks wait, if they are processes.
    """

    def __init__(
        self,
        members: tuple[TensorParallelRank, ...],
        meeting: ThreadGroup | None = None,
        patience: float | None = None,
    ) -> None:
        super().__init__()
        self._members, self._threads = members, meeting
        self._drafting_seconds = patience and TIMEOUT_SHARE * patience
        self._eight_bit_model = cache(
            partial(try_draft, partial(eight_bit_copy, members[0].unsharded))
        )
        self._output_rank = meeting.first_honest_rank if meeting else 0

    @property
    def excluded(self) -> dict[int, str]:
        """The reason for each rank that has been excluded."""
        return dict(self._members[self._output_rank].excluded)

    @property
    def config(self) -> Any:
        """The configuration of a ``transformers`` model."""
        return self._members[0].unsharded.config

    @property
    def weight_bytes(self) -> int:
        """The memory of one rank's shards and secret vectors. It loads them in the first call."""
        return max(member.weight_bytes() for member in self._members)

    def generate(self, *args: Any, seed: int | None = None, **kwargs: Any) -> Any:
        """Run a ``transformers`` model's ``generate``, verifying every forward pass.

        One rank drafts tokens with an 8-bit copy of the model, so that a pass verifies many. That
        changes only the time, and is not done with ``exact=True`` or beam search.

        Tokens are chosen on the host, because different GPUs draw different numbers from one seed.
        Logits processors therefore get tensors on the host.

        Args:
            *args: As for the model's ``generate``; the same at every rank.
            seed: Seeds sampling. By default the ranks of a process group agree on a random one, and
                ranks in threads use the global generator.
            **kwargs: As for the model's ``generate``. An ``assistant_model`` with the same
                tokenizer drafts in place of the 8-bit copy.

        Raises:
            PreconditionError: The model cannot generate, or as for ``forward``.
        """
        model: Any = copy(self._members[0].unsharded)
        if not hasattr(model, "generate") or model.config.is_encoder_decoder:
            raise PreconditionError(
                f"{type(model).__name__} is not a causal language model",
                hint="load it with AutoModelForCausalLM",
                code="cannot-generate",
            )
        if not kv_cache.can_share_cache(model):
            kwargs.setdefault("use_cache", False)
        original = self._members[0].unsharded.forward  # generate reads its signature
        assistant = None if "assistant_tokenizer" in kwargs else kwargs.pop("assistant_model", None)
        forward = self._drafting_forward(settings_of(model, kwargs), assistant)
        model.forward = wraps(original)(lambda *args, **kwargs: forward(*args, **kwargs))
        if seed is None and self._threads is None:
            seed = self._members[0].agree_on_seed()
        args, kwargs, device = _inputs_on_host(model, args, kwargs)
        with torch.random.fork_rng(devices=[], enabled=seed is not None):
            if seed is not None:
                torch.default_generator.manual_seed(seed)
            output = model.generate(*args, **kwargs)
        return (
            output
            if device.type == "cpu"
            else tree_map_only(Tensor, lambda x: x.to(device), output)
        )

    def _drafting_forward(self, settings: dict[str, Any], assistant: Any) -> Callable[..., Any]:
        member = self._members[0]
        if member.exact or settings.get("num_beams", 1) > 1:
            return self

        @cache
        def drafter() -> TextDrafter:
            model = self._eight_bit_model() if assistant is None else assistant
            return TextDrafter(model, settings, self._drafting_seconds)

        def propose(ids: Tensor, mask: Tensor, size: int) -> Tensor:
            if self._threads is not None:
                return drafter()(ids, mask, size)
            nothing = torch.full((len(ids), size), -1)
            return member.share_draft(lambda: drafter()(ids, mask, size), nothing)

        return Lookahead(self, member.unsharded, propose, settings)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Run the model in eval mode without gradients, and return its verified output.

        Every rank must pass the same arguments. An exception from the model's own code propagates,
        unless another rank's incorrect result caused it.

        Raises:
            HaltError: More than f ranks were excluded.
            PreconditionError: The weights have changed, a key-value cache is not supported, matmul
                precision is reduced, or the model cannot be sharded by heads.
        """
        if self._threads is None:
            return self._members[0](*args, **kwargs)
        self._threads.reset()
        caches = [name for name in kv_cache.NAMES if name in kwargs]
        own = [kwargs | {n: kv_cache.fork(kwargs[n]) for n in caches} for _ in self._members]
        own[self._output_rank] = kwargs  # only one rank appends to the caller's cache
        with ThreadPoolExecutor(len(self._members)) as pool:
            calls = zip(self._members, own, strict=True)
            jobs = [pool.submit(self._run_rank, member, args, call) for member, call in calls]
        errors = [error for job in jobs if (error := job.exception())]
        for error in sorted(errors, key=lambda error: isinstance(error, BrokenBarrierError)):
            raise error
        return jobs[self._output_rank].result()

    def _run_rank(self, member: TensorParallelRank, args: Any, kwargs: Any) -> Any:
        assert self._threads is not None
        with ExitStack() as failed:
            failed.callback(self._threads.abort)
            output = member(*args, **kwargs)
            failed.pop_all()
        return output


def _inputs_on_host(model: Any, args: Any, kwargs: Any) -> tuple[Any, Any, torch.device]:
    """Return the arguments of ``generate`` with its tokens on the host, and where they were."""
    names = [name for name in ("inputs", "input_ids") if kwargs.get(name) is not None]
    ids = next(iter([*args, *map(kwargs.get, names)]), None)
    if ids is None and model.device.type != "cpu" and settings_of(model, kwargs).get("do_sample"):
        raise PreconditionError(
            f"without input_ids, tokens would be sampled on {model.device}, where ranks can differ",
            hint="pass input_ids, or do_sample=False",
            code="cannot-generate",
        )
    if ids is None or ids.is_cpu:
        return args, kwargs, torch.device("cpu")
    return *tree_map_only(Tensor, Tensor.cpu, (args, kwargs)), ids.device


def parallelize(
    module: nn.Module,
    peers: int | ThreadGroup | dist.ProcessGroup | None = None,
    *,
    heads: int = 0,
    plan: Plan | None = None,
    exact: bool = False,
    checked: bool = True,
    lies: Mapping[int, Tamper] | None = None,
) -> Parallel:
    """Shard a transformer's linear layers across n ranks, of which f < n/3 may be Byzantine.

    Each rank computes its own attention heads, and f other ranks verify the result. A rank that is
    wrong or late is excluded, and the pass is repeated without it. With three ranks or fewer,
    nothing is verified. To keep only a rank's own shards in memory, load the model with
    ``torchbft.inference.checkpoint.load_model``.

    Args:
        module: A float32 model on any device, the same at every rank. It is not modified, and its
            weights must not change afterwards.
        peers: A process group of the ``torchbft`` backend, or None for the default one. A number,
            or a ``ThreadGroup``, runs that many ranks in threads of this process.
        heads: The number of attention heads; by default from ``module.config``.
        plan: Which layers to split and how, as a mapping from name patterns to ``Column()`` or
            ``Row()``. The default is the plan of a ``transformers`` model that has one, such as the
            Llama family, and otherwise covers BERT, DistilBERT, GPT-2 and OPT. It leaves out the
            blocks whose heads interact, which every rank then computes whole.
        exact: Use fixed-point matmuls. The output is bitwise identical for any number of ranks, and
            an incorrect product passes with probability below 2**-59. Several times slower.
        checked: Verify other ranks' products (Freivalds). False trusts all ranks.
        lies: Makes ranks Byzantine, for experiments. Maps a rank to a function from (kind, tensor)
            to the tensor to send instead, or None to send nothing. The kind ``"partial"`` is a
            partial sum, ``"tape"`` the activations, and ``"cache"`` new keys and values.
            ``"draft"`` is the drafted tokens, if the ranks are processes.

    Returns:
        A module for inference, with the model's ``config`` and ``generate``. Its ``excluded``
        property lists the excluded ranks, and a call raises ``HaltError`` if there are more than f.

    Raises:
        PreconditionError: The plan does not match the model, the number of heads is unknown or does
            not divide a layer, or a layer is not float32.
        MisuseError: The process group belongs to another backend.

    Example:
        >>> import torch, torchbft
        >>> from torch import nn
        >>> from torchbft.inference.tensor_parallel.sharding import Column, Row
        >>> model = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Linear(16, 8))
        >>> plan = {"*.0": Column(), "*.2": Row()}
        >>> lies = {2: lambda kind, tensor: tensor + 1 if kind == "partial" else tensor}
        >>> parallel = torchbft.parallelize(model, 4, heads=4, plan=plan, lies=lies)
        >>> x = torch.randn(5, 8)
        >>> torch.allclose(parallel(x), model(x), atol=1e-5), parallel.excluded
        (True, {2: 'returned a wrong part'})
    """
    build = partial(
        TensorParallelRank, module, plan=plan, heads=heads, exact=exact, checked=checked
    )
    if isinstance(peers, int):
        peers = ThreadGroup(peers, lies)
    if isinstance(peers, ThreadGroup):
        return Parallel(tuple(build(ThreadRank(peers, rank)) for rank in range(peers.size)), peers)
    pace = get_process_group(peers).pace
    return Parallel((build(GroupPeers(peers, lies or {})),), None, pace.arrival or pace.timeout)
