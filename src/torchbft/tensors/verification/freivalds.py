"""Products with a static weight that several peers share, and checks that are cheaper than they.

A *part* is what one peer computes: some columns of y = x·Wᵀ + b, or its share of the sum over the
inputs. Freivalds' check (1977, "Probabilistic machines can use less running time") multiplies both
sides by random vectors: y·r = x·(Wᵀr) + b·r. Wᵀr is computed once for a weight, and r is a secret,
so a check reads x and y once instead of the whole weight for each row.

*Floating point.* Honest parts are rounded, so a check needs a bound. With u = 2⁻²⁴ and the scale
s = u·(‖x‖·‖W‖ + 16·‖y‖) of a row, the rounding of honest rows stayed below 0.35·s, and that of the
check below 2.6·s (MiniLM, whose features differ in size a hundredfold). A row is suspicious beyond
7·s. For Gaussian r, d·r of an error d has a density of at most 1/(‖d‖·√(2π)) wherever rounding
shifts it, so a row that is wrong by ‖d‖ ≥ 42·s passes all 8 vectors with a probability of about
(√(2/π)/6)⁸ < 10⁻⁷. What is suspicious is computed again in float64: errors beyond 0.7·s are then
confirmed. An honest check that found more than 7·s, at most 2.6·s of them its own rounding, met an
error of 0.7·s with a probability of 1 − 10⁻⁹, so whoever accuses rightly is not refuted. Rows whose
inputs are not finite are not judged: who spoiled them did so in an earlier product.

*Exact.* Operands are whole multiples of fixed steps and every sum of products is below 2⁵³, hence
exact in float64 in any order (see ``exact.scaling``). Checks run modulo three primes p near 2²⁰,
with 3 vectors for each. An error is below their product, so it is no multiple of one of them at
least, and passes there with a probability of p⁻³ < 2⁻⁵⁹. One prime alone would miss its multiples.

Shapes: T rows (the leading axes of a tensor count as one), I inputs, O outputs, M vectors.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.functional import linear

from torchbft.primitives.errors import PreconditionError

ROUNDING = 2.0**-24
OUTPUTS_WEIGHT = 16.0
"""Of ‖y‖ beside ‖x‖·‖W‖: rounding grows with the partial sums, which are as large as y where few
inputs dominate."""

VECTORS = 8
SUSPICIOUS, CONFIRMED, DETECTED = 7.0, 0.7, 42.0
"""Errors of a row in units of its scale; see the head of this page."""

PRIMES = (1048573, 1048571, 1048559)
"""The largest below 2²⁰: a product is below 2⁴⁰, and a sum of 4096 of them below 2⁵²."""
EXACT_VECTORS = 3
INPUT_BITS, INPUT_RANGE_BITS, WEIGHT_BITS = 21, 7, 19
"""|x| < 2⁷ in steps of 2⁻¹⁴; larger ones are cut off. 2²¹ · 2¹⁹ · 4096 inputs = 2⁵²."""
EXACT_WIDTH = 4096
LARGEST_SUM = 2.0**52


_Sizes = TypeVar("_Sizes", Tensor, NDArray[Any])


class ProductVerifier(Protocol):
    """A verifier's secret about one static weight."""

    def suspicious(self, x: Tensor, y: Tensor) -> Tensor:
        """Rows (T,) bool where y (..., O) is not the product of x (..., I). No value raises."""
        ...


class LinearWeight(Protocol):
    """A static weight in some arithmetic."""

    def shard(self, outputs: Tensor | None, inputs: Tensor | None, *, bias: bool) -> LinearWeight:
        """Only these outputs (indices) and inputs; None for all. One part of a sum has the bias."""
        ...

    def concat(self, others: Sequence[Any]) -> LinearWeight:
        """One weight with the outputs of several of a kind, for products of the same x."""
        ...

    def multiply(self, x: Tensor) -> Tensor:
        """What a peer sends for x (..., I) float32: (..., O). Parts of a sum may be added."""
        ...

    def to_float(self, sent: Tensor) -> Tensor:
        """The product as float32."""
        ...

    def make_verifier(self, generator: np.random.Generator) -> ProductVerifier:
        """New secrets from a generator that nobody else knows, nor can guess the seed of: those of
        torch keep 32 bits of it."""
        ...

    def is_product(self, x: Tensor, y: Tensor) -> bool:
        """Whether y is the product of x: computed again, and slow. Total."""
        ...


@dataclass(frozen=True)
class FloatWeight:
    """weight_OI, bias_O: float32."""

    weight_OI: Tensor
    bias_O: Tensor | None

    def shard(self, outputs: Tensor | None, inputs: Tensor | None, *, bias: bool) -> FloatWeight:
        weight_OI, bias_O = _cut(self.weight_OI, self.bias_O, outputs, inputs, bias)
        return FloatWeight(weight_OI, bias_O)

    def concat(self, others: Sequence[FloatWeight]) -> FloatWeight:
        return FloatWeight(*_stacked([self, *others]))

    def multiply(self, x: Tensor) -> Tensor:
        return linear(x, self.weight_OI, self.bias_O)

    def to_float(self, sent: Tensor) -> Tensor:
        return sent

    def make_verifier(self, generator: np.random.Generator) -> FloatCheck:
        outputs = len(self.weight_OI)
        vectors_MO = torch.from_numpy(generator.standard_normal((VECTORS, outputs)))
        weight_OI = self.weight_OI.double()
        bias_O = torch.zeros(outputs) if self.bias_O is None else self.bias_O
        shift_M1 = vectors_MO @ bias_O.double()[:, None]
        image_MI, norm = vectors_MO @ weight_OI, float(weight_OI.norm())
        return FloatCheck(vectors_MO.float(), image_MI.float(), shift_M1.float(), norm)

    def is_product(self, x: Tensor, y: Tensor) -> bool:
        finite = x.norm(dim=-1).isfinite()
        return bool((self.errors(x, y)[finite] <= CONFIRMED).all())

    def errors(self, x: Tensor, y: Tensor) -> Tensor:
        """By how much each row of y (..., O) is wrong, in units of its scale: (...) float64."""
        bias_O = None if self.bias_O is None else self.bias_O.double()
        weight_OI = self.weight_OI.double()
        wrong = (y.double() - linear(x.double(), weight_OI, bias_O)).norm(dim=-1)
        errors: Tensor = wrong / self.scale(x, y)
        return errors.where(wrong != 0, 0.0)  # a row of zeros has no scale

    def scale(self, x: Tensor, y: Tensor) -> Tensor:
        """s of each row: (...) float64."""
        x_size, y_size = x.double().norm(dim=-1), y.double().norm(dim=-1)
        found: Tensor = _scale(x_size, y_size, float(self.weight_OI.double().norm()))
        return found


@dataclass(frozen=True)
class FloatCheck:
    """vectors_MO are r, image_MI is Wᵀr, shift_M1 is b·r; ‖W‖ is the Frobenius norm. Vectors stand
    on the left: BLAS then takes a quarter of the time."""

    vectors_MO: Tensor
    image_MI: Tensor
    shift_M1: Tensor
    norm: float

    def suspicious(self, x: Tensor, y: Tensor) -> Tensor:
        x_TI, y_TO = x.reshape(-1, x.shape[-1]), y.reshape(-1, y.shape[-1])
        gap_MT = torch.addmm(self.shift_M1, self.image_MI, x_TI.t())
        gaps_MT = gap_MT.numpy()  # the same memory; NumPy's small calls cost a third of torch's
        size_T = x_TI.norm(dim=-1).numpy()
        with np.errstate(all="ignore"):  # a liar's numbers overflow
            norm_T = np.sqrt(np.einsum("mt,mt->t", gaps_MT, gaps_MT) / VECTORS)  # estimates ‖y‖
            gap_MT.addmm_(self.vectors_MO, y_TO.t(), alpha=-1.0)
            largest_T = np.maximum(gaps_MT.max(0), -gaps_MT.min(0))
            right_T = largest_T <= SUSPICIOUS * _scale(size_T, norm_T, self.norm)  # not if NaN
        return torch.from_numpy(np.isfinite(size_T) & ~right_T)


def _scale(x: _Sizes, y: _Sizes, weight: float) -> _Sizes:
    """s of rows, from the norms. A lie in y adds next to nothing to it."""
    return (weight * x + OUTPUTS_WEIGHT * y) * ROUNDING


@dataclass(frozen=True)
class ExactWeight:
    """Whole numbers in float64; ``step`` is the value of 1 in a product."""

    weight_OI: Tensor
    bias_O: Tensor | None
    step: float

    @staticmethod
    def from_float(weight_OI: Tensor, bias_O: Tensor | None) -> ExactWeight:
        """Round a float32 weight to the grid on which its largest value has 19 bits."""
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
        weight_OI, bias_O = _cut(self.weight_OI, self.bias_O, outputs, inputs, bias)
        return ExactWeight(weight_OI, bias_O, self.step)

    def concat(self, others: Sequence[ExactWeight]) -> ExactWeight:
        """For checks: each part keeps its own step."""
        return ExactWeight(*_stacked([self, *others]), self.step)

    def multiply(self, x: Tensor) -> Tensor:
        return linear(_whole(x), self.weight_OI, self.bias_O)

    def to_float(self, sent: Tensor) -> Tensor:
        return (sent * self.step).float()

    def make_verifier(self, generator: np.random.Generator) -> ExactCheck:
        return ExactCheck(tuple(self._key(prime, generator) for prime in PRIMES))

    def _key(self, prime: int, generator: np.random.Generator) -> _Key:
        shape = (len(self.weight_OI), EXACT_VECTORS)
        vectors_OM = torch.from_numpy(generator.integers(prime, size=shape)).double()
        image_IM = _product(self.weight_OI.t(), vectors_OM, prime)
        bias_O = torch.zeros(shape[0]) if self.bias_O is None else self.bias_O
        return _Key(prime, vectors_OM, image_IM, _product(bias_O.double(), vectors_OM, prime))

    def is_product(self, x: Tensor, y: Tensor) -> bool:
        return torch.equal(self.multiply(x), y)


class _Key(NamedTuple):
    """r, Wᵀr and b·r modulo a prime."""

    prime: int
    vectors_OM: Tensor
    image_IM: Tensor
    shift_M: Tensor


@dataclass(frozen=True)
class ExactCheck:
    """Accepts the one right product."""

    keys: tuple[_Key, ...]

    def suspicious(self, x: Tensor, y: Tensor) -> Tensor:
        x_TI, y_TO = x.reshape(-1, x.shape[-1]), y.reshape(-1, y.shape[-1])
        whole_TI, largest_T = _whole(x_TI), torch.maximum(y_TO.amax(-1), -y_TO.amin(-1))
        wrong_T = (y_TO != y_TO.round()).any(-1) | ~(largest_T <= LARGEST_SUM)
        for prime, vectors_OM, image_IM, shift_M in self.keys:
            wanted_TM = (whole_TI @ image_IM).remainder(prime) + shift_M  # below 2²¹ · 2²⁰ · 4096
            found_TM = _signed_remainder(y_TO, prime) @ vectors_OM
            wrong_T |= (wanted_TM - found_TM.remainder(prime)).remainder(prime).any(-1)
        return wrong_T


def _stacked(weights: Sequence[FloatWeight | ExactWeight]) -> tuple[Tensor, Tensor]:
    none = [weight.weight_OI.new_zeros(len(weight.weight_OI)) for weight in weights]
    biases = [
        zeros if weight.bias_O is None else weight.bias_O
        for weight, zeros in zip(weights, none, strict=True)
    ]
    return torch.cat([weight.weight_OI for weight in weights]), torch.cat(biases)


def _cut(
    weight_OI: Tensor,
    bias_O: Tensor | None,
    outputs: Tensor | None,
    inputs: Tensor | None,
    bias: bool,
) -> tuple[Tensor, Tensor | None]:
    kept = bias_O if bias else None
    if outputs is not None:
        weight_OI, kept = weight_OI[outputs], None if kept is None else kept[outputs]
    return weight_OI if inputs is None else weight_OI[:, inputs].contiguous(), kept


def _whole(x: Tensor) -> Tensor:
    """Activations in steps, as float64. What is no number is 0: a liar's word may lead there."""
    steps = 2.0 ** (INPUT_BITS - INPUT_RANGE_BITS)
    most = 2.0**INPUT_BITS
    return torch.nan_to_num(x * steps).round_().clamp_(-most, most).double()


def _product(left: Tensor, right: Tensor, prime: int) -> Tensor:
    """left @ right modulo a prime, of whole numbers up to 2⁵³, the right ones below the prime."""
    return (left.remainder(prime) @ right).remainder(prime)


def _signed_remainder(whole: Tensor, prime: int) -> Tensor:
    """Equal to whole numbers up to 2⁵² modulo a prime p, and at most p/2 + 1 in size. It takes a
    third of the time of ``remainder``; larger ones, which a liar sends, give anything."""
    return (whole * (1 / prime)).round_().mul_(-prime).add_(whole)


def head_columns(width: int, heads: int, chosen: list[int], fused: int = 1) -> Tensor:
    """Indices (B,) of the columns that belong to some heads, of ``width`` columns in all.

    ``fused``: that many matrices side by side in one, such as query, key and value; each has its
    own columns for every head. Raises PreconditionError if the heads do not share equally.
    """
    if width % (heads * fused):
        raise PreconditionError(
            f"{width} columns are not divisible by {heads} heads x {fused} fused matrices",
            code="indivisible-layer",
        )
    return torch.arange(width).view(fused, heads, -1)[:, chosen].reshape(-1)


def concat_shards(parts: list[Tensor], fused: int = 1) -> Tensor:
    """The columns of several parts (..., B) as one part would have them."""
    split = [part.view(*part.shape[:-1], fused, -1) for part in parts]
    return torch.cat(split, -1).flatten(-2)
