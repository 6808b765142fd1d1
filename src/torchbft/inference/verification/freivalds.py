"""Verify other peers' shards of a linear layer with Freivalds' algorithm.

In tensor parallelism a peer computes one shard of y = x·Wᵀ + b: some output columns, or a partial
sum over some inputs. Freivalds' check (1977, "Probabilistic machines can use less running time")
multiplies both sides by secret random vectors r and compares y·r with x·(Wᵀr) + b·r. Wᵀr is
computed once per weight, so a check reads only x and y.

**Floating point.** Honest results contain rounding errors, so the check needs a threshold. Errors
are measured per row in units of s = u·(‖x‖·‖W‖ + 16·‖y‖), with u = 2⁻²⁴. On MiniLM, whose features
differ in magnitude by a factor of 100, honest rounding stayed below 0.35·s and the rounding of the
check itself below 2.6·s.

* A row is suspicious if the two sides differ by more than 7·s.
* For Gaussian r and an error d, the density of d·r is at most 1/(‖d‖·√(2π)), however rounding
  shifts it. A row with ‖d‖ ≥ 42·s therefore passes all 8 vectors with probability about
  (√(2/π)/6)⁸ < 10⁻⁷.
* Suspicious rows are recomputed in float64, and an error above 0.7·s is confirmed. If an honest
  check exceeds 7·s, of which at most 2.6·s is its own rounding, the true error is above 0.7·s with
  probability 1 − 10⁻⁹. So an honest accusation is not refuted.
* Rows with non-finite inputs are skipped: the fault lies in an earlier product.

**Exact.** Operands are fixed-point integers and every sum of products stays below 2⁵³, so it is
exact in float64 in any order (see ``exact.scaling``). Checks run modulo three primes p near 2²⁰,
with three vectors each. An error is smaller than the product of the primes, so at least one of them
does not divide it, and it passes that prime's check with probability p⁻³ < 2⁻⁵⁹. A single prime
would miss errors that are multiples of it.

Shape suffixes: T rows (all leading axes, flattened), I inputs, O outputs, M random vectors.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.functional import linear

from torchbft.inference.widened import held_weight, widened_linear
from torchbft.primitives.errors import PreconditionError

ROUNDING = 2.0**-24
OUTPUTS_WEIGHT = 16.0
"""Weight of ‖y‖ relative to ‖x‖·‖W‖ in s. Rounding errors grow with the partial sums, which are as
large as y when a few inputs dominate."""

VECTORS = 8
SUSPICIOUS, CONFIRMED, DETECTED = 7.0, 0.7, 42.0
"""Thresholds for the error of a row, in units of s. See the module docstring."""

PRIMES = (1048573, 1048571, 1048559)
"""The largest primes below 2²⁰: a product is below 2⁴⁰, and a sum of 4096 products below 2⁵²."""
EXACT_VECTORS = 3
INPUT_BITS, INPUT_RANGE_BITS, WEIGHT_BITS = 21, 7, 19
"""Inputs are clamped to |x| <= 2⁷, in steps of 2⁻¹⁴. 2²¹ · 2¹⁹ · 4096 inputs = 2⁵²."""
EXACT_WIDTH = 4096
LARGEST_SUM = 2.0**52


class ProductVerifier(Protocol):
    """Secret random vectors, precomputed for one weight."""

    def suspicious(self, x: Tensor, y: Tensor) -> Tensor:
        """Return a bool mask (T,) of the rows where y is not the product of x. No value raises."""


class LinearWeight(Protocol):
    """The constant weight and bias of a linear layer, in floating-point or exact arithmetic."""

    def shard(self, outputs: Tensor | None, inputs: Tensor | None, *, bias: bool) -> LinearWeight:
        """Return the weight restricted to some outputs and inputs.

        Args:
            outputs: Indices of the outputs to keep, or None for all.
            inputs: Indices of the inputs to keep, or None for all.
            bias: Keep the bias. Of shards whose results are summed, exactly one must keep it.
        """

    def concat(self, others: Sequence[Any]) -> LinearWeight:
        """Join this weight with others of its class that take the same input, along the outputs."""

    def placed(self, device: torch.device) -> LinearWeight:
        """Return the weight for inputs on a device. The result can only ``multiply``."""

    def multiply(self, x: Tensor) -> Tensor:
        """Return the product (..., O) of float32 x (..., I) as it is sent. Shards can be summed."""

    def to_float(self, sent: Tensor) -> Tensor:
        """Convert a result of ``multiply`` to float32."""

    def make_verifier(self, generator: np.random.Generator) -> ProductVerifier:
        """Draw new secret vectors from ``generator``, whose seed must be unguessable.

        It is a NumPy generator because torch's keeps only 32 bits of its seed.
        """

    def is_product(self, x: Tensor, y: Tensor) -> bool:
        """Recompute the product of x and return whether y matches. Slow. No value raises."""


@dataclass(frozen=True)
class FloatWeight:
    """A ``LinearWeight`` whose products are in float32. The weight may have half precision."""

    weight_OI: Tensor
    bias_O: Tensor | None

    def shard(self, outputs: Tensor | None, inputs: Tensor | None, *, bias: bool) -> FloatWeight:
        """Return the weight restricted to some outputs and inputs."""
        return FloatWeight(*_shard(self.weight_OI, self.bias_O, outputs, inputs, bias))

    def concat(self, others: Sequence[FloatWeight]) -> FloatWeight:
        """Join this weight with others along the outputs."""
        return FloatWeight(*_concat([self, *others]))

    def placed(self, device: torch.device) -> FloatWeight:
        """Return the weight on a device."""
        bias_O = None if self.bias_O is None else self.bias_O.to(device)
        return FloatWeight(held_weight(self.weight_OI, device), bias_O)

    def multiply(self, x: Tensor) -> Tensor:
        """Return x·Wᵀ + b."""
        return widened_linear(x, self.weight_OI, self.bias_O)

    def to_float(self, sent: Tensor) -> Tensor:
        """Return ``sent``, which is float32 already."""
        return sent

    def make_verifier(self, generator: np.random.Generator) -> FloatVerifier:
        """Draw secret Gaussian vectors and precompute their products with the weight."""
        outputs = len(self.weight_OI)
        vectors_MO = torch.from_numpy(generator.standard_normal((VECTORS, outputs)))
        weight_OI = self.weight_OI.double()
        bias_O = torch.zeros(outputs) if self.bias_O is None else self.bias_O
        shift_M1 = vectors_MO @ bias_O.double()[:, None]
        image_MI = vectors_MO @ weight_OI
        norm = float(weight_OI.norm())
        return FloatVerifier(vectors_MO.float(), image_MI.float(), shift_M1.float(), norm)

    def is_product(self, x: Tensor, y: Tensor) -> bool:
        """Return whether no row of y with finite inputs has an error above ``CONFIRMED``."""
        finite = x.norm(dim=-1).isfinite()
        return bool((self.errors(x, y)[finite] <= CONFIRMED).all())

    def errors(self, x: Tensor, y: Tensor) -> Tensor:
        """Return the error of each row of y in units of s, as float64."""
        bias_O = None if self.bias_O is None else self.bias_O.double()
        weight_OI = self.weight_OI.double()
        wrong = (y.double() - linear(x.double(), weight_OI, bias_O)).norm(dim=-1)
        errors: Tensor = wrong / self.scale(x, y)
        return errors.where(wrong != 0, 0.0)  # s is 0 for a row of zeros

    def scale(self, x: Tensor, y: Tensor) -> Tensor:
        """Return the rounding scale s of each row, as float64."""
        x_size = x.double().norm(dim=-1)
        y_size = y.double().norm(dim=-1)
        found: Tensor = _scale(x_size, y_size, float(self.weight_OI.double().norm()))
        return found


@dataclass(frozen=True)
class FloatVerifier:
    """A ``ProductVerifier`` for a ``FloatWeight``.

    The vectors are the left operand of each product, which makes BLAS four times faster.

    Attributes:
        vectors_MO: The secret vectors r.
        image_MI: Wᵀr.
        shift_M1: b·r.
        norm: The Frobenius norm of W.
    """

    vectors_MO: Tensor
    image_MI: Tensor
    shift_M1: Tensor
    norm: float

    def suspicious(self, x: Tensor, y: Tensor) -> Tensor:
        """Return a bool mask (T,) of the rows that fail the check by more than ``SUSPICIOUS``."""
        x_TI = x.reshape(-1, x.shape[-1])
        y_TO = y.reshape(-1, y.shape[-1])
        gap_MT = torch.addmm(self.shift_M1, self.image_MI, x_TI.t())
        gaps_MT = gap_MT.numpy()  # a view; small NumPy calls cost a third of torch's
        size_T = x_TI.norm(dim=-1).numpy()
        with np.errstate(all="ignore"):  # an attacker's values may overflow
            norm_T = np.sqrt(np.einsum("mt,mt->t", gaps_MT, gaps_MT) / VECTORS)  # estimates ‖y‖
            gap_MT.addmm_(self.vectors_MO, y_TO.t(), alpha=-1.0)
            largest_T = np.maximum(gaps_MT.max(0), -gaps_MT.min(0))
            right_T = largest_T <= SUSPICIOUS * _scale(size_T, norm_T, self.norm)  # NaN fails
        return torch.from_numpy(np.isfinite(size_T) & ~right_T)


def _scale[Norms: (Tensor, NDArray[Any])](x: Norms, y: Norms, weight: float) -> Norms:
    """Return s from the norms of x, y and W. Falsifying y barely increases it."""
    scale: Norms = (weight * x + OUTPUTS_WEIGHT * y) * ROUNDING
    return scale


@dataclass(frozen=True)
class ExactWeight:
    """A fixed-point ``LinearWeight``: integers in float64, whose products have unit ``step``."""

    weight_OI: Tensor
    bias_O: Tensor | None
    step: float

    @staticmethod
    def from_float(weight_OI: Tensor, bias_O: Tensor | None) -> ExactWeight:
        """Quantise a float32 weight so that its largest magnitude has 19 bits.

        Raises:
            PreconditionError: The weight has more than ``EXACT_WIDTH`` inputs or outputs.
        """
        if max(weight_OI.shape) > EXACT_WIDTH:
            raise PreconditionError(
                f"exact products support at most {EXACT_WIDTH} features, got"
                f" {max(weight_OI.shape)}",
                code="layer-too-wide",
            )
        _, exponent = torch.frexp(weight_OI.abs().max())
        per_one = 2.0 ** (WEIGHT_BITS - int(exponent))
        step = 1 / (per_one * 2.0 ** (INPUT_BITS - INPUT_RANGE_BITS))
        bias = None if bias_O is None else (bias_O.double() / step).round()
        return ExactWeight((weight_OI.double() * per_one).round(), bias, step)

    def shard(self, outputs: Tensor | None, inputs: Tensor | None, *, bias: bool) -> ExactWeight:
        """Return the weight restricted to some outputs and inputs."""
        return ExactWeight(*_shard(self.weight_OI, self.bias_O, outputs, inputs, bias), self.step)

    def concat(self, others: Sequence[ExactWeight]) -> ExactWeight:
        """Join weights along the outputs, for verification only: their steps may differ."""
        return ExactWeight(*_concat([self, *others]), self.step)

    def placed(self, device: torch.device) -> ExactWeight:
        """Return this weight, which stays on the host because not every device has float64."""
        return self

    def multiply(self, x: Tensor) -> Tensor:
        """Quantise x and return its exact product, in units of ``step``."""
        return linear(_to_fixed_point(x.cpu()), self.weight_OI, self.bias_O)

    def to_float(self, sent: Tensor) -> Tensor:
        """Scale an exact product back to float32."""
        return (sent * self.step).float()

    def make_verifier(self, generator: np.random.Generator) -> ExactVerifier:
        """Draw secret vectors for each prime and precompute their products with the weight."""
        return ExactVerifier(tuple(self._key(prime, generator) for prime in PRIMES))

    def _key(self, prime: int, generator: np.random.Generator) -> _ModularKey:
        shape = (len(self.weight_OI), EXACT_VECTORS)
        vectors_OM = torch.from_numpy(generator.integers(prime, size=shape)).double()
        image_IM = _matmul_mod(self.weight_OI.t(), vectors_OM, prime)
        bias_O = torch.zeros(shape[0]) if self.bias_O is None else self.bias_O
        return _ModularKey(
            prime, vectors_OM, image_IM, _matmul_mod(bias_O.double(), vectors_OM, prime)
        )

    def is_product(self, x: Tensor, y: Tensor) -> bool:
        """Return whether y is exactly the product of x."""
        return torch.equal(self.multiply(x), y)


class _ModularKey(NamedTuple):
    """r, Wᵀr and b·r modulo a prime."""

    prime: int
    vectors_OM: Tensor
    image_IM: Tensor
    shift_M: Tensor


@dataclass(frozen=True)
class ExactVerifier:
    """A ``ProductVerifier`` for an ``ExactWeight``. It tolerates no error."""

    keys: tuple[_ModularKey, ...]

    def suspicious(self, x: Tensor, y: Tensor) -> Tensor:
        """Return a bool mask (T,) of the rows that are not integers or fail for some prime."""
        x_TI = x.reshape(-1, x.shape[-1])
        y_TO = y.reshape(-1, y.shape[-1])
        fixed_TI = _to_fixed_point(x_TI)
        largest_T = torch.maximum(y_TO.amax(-1), -y_TO.amin(-1))
        wrong_T = (y_TO != y_TO.round()).any(-1) | ~(largest_T <= LARGEST_SUM)
        for prime, vectors_OM, image_IM, shift_M in self.keys:
            wanted_TM = (fixed_TI @ image_IM).remainder(prime) + shift_M  # below 2²¹ · 2²⁰ · 4096
            found_TM = _signed_remainder(y_TO, prime) @ vectors_OM
            wrong_T |= (wanted_TM - found_TM.remainder(prime)).remainder(prime).any(-1)
        return wrong_T


def _concat(weights: Sequence[FloatWeight | ExactWeight]) -> tuple[Tensor, Tensor]:
    zero_biases = [weight.weight_OI.new_zeros(len(weight.weight_OI)) for weight in weights]
    biases = [
        zeros if weight.bias_O is None else weight.bias_O
        for weight, zeros in zip(weights, zero_biases, strict=True)
    ]
    return torch.cat([weight.weight_OI for weight in weights]), torch.cat(biases)


def _shard(
    weight_OI: Tensor,
    bias_O: Tensor | None,
    outputs: Tensor | None,
    inputs: Tensor | None,
    bias: bool,
) -> tuple[Tensor, Tensor | None]:
    kept = bias_O if bias else None
    if outputs is not None:
        weight_OI = weight_OI[outputs]
        kept = None if kept is None else kept[outputs]
    return weight_OI if inputs is None else weight_OI[:, inputs].contiguous(), kept


def _to_fixed_point(x: Tensor) -> Tensor:
    """Quantise activations to integers in float64. NaN, which an attacker can cause, becomes 0."""
    steps = 2.0 ** (INPUT_BITS - INPUT_RANGE_BITS)
    limit = 2.0**INPUT_BITS
    return torch.nan_to_num(x * steps).round_().clamp_(-limit, limit).double()


def _matmul_mod(left: Tensor, right: Tensor, prime: int) -> Tensor:
    """Return left @ right modulo a prime, for integers up to 2⁵³ and ``right`` below the prime."""
    return (left.remainder(prime) @ right).remainder(prime)


def _signed_remainder(integers: Tensor, prime: int) -> Tensor:
    """Reduce integers up to 2⁵² modulo a prime p, to a magnitude of at most p/2 + 1.

    Three times faster than ``remainder``. Larger inputs, which only an attacker sends, give
    arbitrary results.
    """
    return (integers * (1 / prime)).round_().mul_(-prime).add_(integers)


def head_columns(width: int, heads: int, chosen: list[int], fused: int = 1) -> Tensor:
    """Return the indices of the columns that belong to the chosen heads.

    Args:
        width: The total number of columns.
        heads: The total number of heads.
        chosen: The heads whose columns are wanted.
        fused: The number of matrices concatenated in the weight, such as 3 for query, key and
            value. Each has its own columns for every head.

    Raises:
        PreconditionError: The columns cannot be divided evenly.
    """
    if width % (heads * fused):
        raise PreconditionError(
            f"{width} columns are not divisible by {heads} heads x {fused} fused matrices",
            code="indivisible-layer",
        )
    return torch.arange(width).view(fused, heads, -1)[:, chosen].reshape(-1)


def concat_shards(parts: list[Tensor], fused: int = 1) -> Tensor:
    """Join the outputs of column shards, in the order that one larger shard would give."""
    split = [part.view(*part.shape[:-1], fused, -1) for part in parts]
    return torch.cat(split, -1).flatten(-2)
