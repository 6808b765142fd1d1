/* The outer step's products for a tensor of which every value was sent. Included by step.h.
 *
 * They are exact, so they equal those of the sparse tiles, which take several times as long here. */

/* The sums that stay in registers: 4 rows of so many vectors. */
#define STRIP_VECTORS (VECTOR_BYTES == 64 ? 4 : 2)
#define STRIP (STRIP_VECTORS * DOUBLES)

/* Copy a tile of the aggregate, with zeros in its rare rows and beyond the matrix. */
TARGET static void NAME(copy_tile)(const TensorStep *step, int64_t top, int64_t left,
                                   float *restrict out) {
    const int64_t rows = step->stripes.rows, width = step->stripes.width;
    const int32_t columns = AT_MOST(BLOCK_SIDE, width - left);
    for (int64_t row = top; row < top + BLOCK_SIDE; row++, out += BLOCK_SIDE) {
        const int32_t is_used = row < rows && !step->rare_rows[row];
        if (is_used && columns == BLOCK_SIDE) {
            __builtin_memcpy(out, step->values + row * width + left, BLOCK_SIDE * sizeof *out);
            continue;
        }
        __builtin_memset(out, 0, BLOCK_SIDE * sizeof *out);
        if (is_used)
            __builtin_memcpy(out, step->values + row * width + left, columns * sizeof *out);
    }
}

/* Quantise such a copy to a dense tile, with one grid for each column. */
TARGET static void NAME(quantise_tile)(const float *restrict values, const double *restrict grids,
                                       double *restrict dense) {
    for (int32_t row = 0; row < BLOCK_SIDE; row++, values += BLOCK_SIDE)
        for (int32_t panel = 0; panel < BLOCK_SIDE; panel += PANEL) {
            double *to = dense + PLACE(row, panel);
            for (int32_t i = 0; i < PANEL; i++)
                to[i] = (values[panel + i] + grids[panel + i]) - grids[panel + i];
        }
}

/* Add one strip of 4 rows of left * right to sums. left may stand for its transpose. */
TARGET CONTRACTED static inline __attribute__((always_inline)) void
NAME(add_strip)(const double *left, const int32_t is_transposed, const double *right, uint32_t row,
                uint32_t column, VD sums[4][STRIP_VECTORS]) {
    CONTRACT
    for (uint32_t k = 0; k < BLOCK_SIDE; k++) {
        const VD *from = (const VD *)(right + PLACE(k, column));
        const double *by = left + (is_transposed ? PLACE(k, row) : PLACE(row, k));
        UNROLLED for (int32_t i = 0; i < 4; i++)
            UNROLLED for (int32_t j = 0; j < STRIP_VECTORS; j++)
                sums[i][j] += by[is_transposed ? i : i * PANEL] * from[j];
    }
}

/* Add the Gram matrix of a tile's sides to total, at least on and below the diagonal. */
TARGET CONTRACTED static void NAME(add_dense_gram)(const TensorStep *step, int64_t top, int64_t left,
                                                   const double *grids, StepScratch *work,
                                                   double *dense, double *total) {
    const float *lines = work->copied[0];
    NAME(copy_tile)(step, top, left, work->copied[0]);
    if (step->stripes.rows <= step->stripes.width) {
        transpose_tile(work->copied[0], work->transposed[0], BLOCK_SIDE);
        lines = work->transposed[0];
    }
    NAME(quantise_tile)(lines, grids, dense);
    for (uint32_t column = 0; column < BLOCK_SIDE; column += STRIP)
        for (uint32_t row = column; row < BLOCK_SIDE; row += 4) {
            VD sums[4][STRIP_VECTORS] = {{{0.0}}};
            NAME(add_strip)(dense, 1, dense, row, column, sums);
            UNROLLED for (int32_t i = 0; i < 4; i++)
                UNROLLED for (int32_t j = 0; j < STRIP_VECTORS; j++)
                    ((VD *)(total + PLACE(row + i, column)))[j] += sums[i][j];
        }
}

/* Write one tile of the orthogonalized aggregate to work->mixed, from its column `to` on. */
TARGET CONTRACTED static void NAME(mix_dense)(const TensorStep *step, int64_t top, int64_t left,
                                              int32_t to, const double *mixing, double grid,
                                              StepScratch *work) {
    double grids[BLOCK_SIDE], *dense = work->tiles[0];
    for (int32_t i = 0; i < BLOCK_SIDE; i++)
        grids[i] = grid;
    NAME(copy_tile)(step, top, left, work->copied[0]);
    NAME(quantise_tile)(work->copied[0], grids, dense);
    for (uint32_t column = 0; column < BLOCK_SIDE; column += STRIP)
        for (uint32_t row = 0; row < BLOCK_SIDE; row += 4) {
            VD sums[4][STRIP_VECTORS] = {{{0.0}}};
            if (step->stripes.rows > step->stripes.width)
                NAME(add_strip)(dense, 0, mixing, row, column, sums);
            else
                NAME(add_strip)(mixing, 1, dense, row, column, sums);
            UNROLLED for (int32_t i = 0; i < 4; i++) {
                VH *out = (VH *)(work->mixed[row + i] + to + column);
                UNROLLED for (int32_t j = 0; j < STRIP_VECTORS; j++)
                    out[j] = __builtin_convertvector(sums[i][j], VH);
            }
        }
}

#undef STRIP
#undef STRIP_VECTORS
