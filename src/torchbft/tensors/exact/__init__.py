"""Arithmetic that is bitwise identical for any thread count, SIMD width and BLAS library."""

from torchbft.tensors.exact.blocks import (
    COMPILED_COLUMNS,
    Blocks,
    RoundRows,
    RowList,
    RowSource,
    float32_blocks,
    map_spans,
    read_float32,
    wide_spans,
    working_dtype,
)
from torchbft.tensors.exact.mixing import Mixer, mix_rows, scale_rows_, weighted_sum
from torchbft.tensors.exact.scaling import (
    BLOCK_COLUMNS,
    LARGEST_SINGLE,
    MAX_MAGNITUDE,
    QUANTISED_BITS,
    Array,
    Float64s,
    all_finite,
    magnitude,
    quantise_,
    refuse_flushed_subnormals,
    units,
)
from torchbft.tensors.exact.sums import (
    WORK_VALUES,
    add_gram_,
    add_in_order_,
    block_columns,
    gram,
    matmul_in_order,
    row_norms,
    row_squares,
    spans,
    sqrt,
    sum_in_order,
)
from torchbft.tensors.workspace import workspace

__all__ = [
    "BLOCK_COLUMNS",
    "COMPILED_COLUMNS",
    "LARGEST_SINGLE",
    "MAX_MAGNITUDE",
    "QUANTISED_BITS",
    "WORK_VALUES",
    "Apart",
    "Array",
    "Blocks",
    "Float64s",
    "Mixer",
    "RoundRows",
    "RowList",
    "RowSource",
    "add_gram_",
    "add_in_order_",
    "all_finite",
    "block_columns",
    "float32_blocks",
    "gram",
    "magnitude",
    "map_spans",
    "matmul_in_order",
    "mix_rows",
    "quantise_",
    "read_float32",
    "refuse_flushed_subnormals",
    "row_norms",
    "row_squares",
    "scale_rows_",
    "singles",
    "spans",
    "sqrt",
    "sum_in_order",
    "units",
    "weighted_sum",
    "wide_spans",
    "working_dtype",
    "workspace",
]


Apart = RowList  # released name
singles = float32_blocks  # released name
