/* The adaptive outer step in tiles of 64 x 64. Included by body.h once per SIMD level.
 *
 * A block has up to 64 sides, which are its rows in a wide matrix and its columns in a tall one,
 * and any number of lines, which cross them. Products of quantised values are exact, so they may be
 * fused and reordered, and may skip the values that were not sent. Every other operation keeps the
 * order of step/orthogonalize.py and AdaptiveOuterSGD. */

/* A dense tile is stored in panels of this many columns, whose row of sums fits in registers. */
#define PANEL (8 * DOUBLES)
#define PLACE(row, column)                                                                         \
    ((column) / PANEL * PANEL * BLOCK_SIDE + (row) * PANEL + (column) % PANEL)

#include "dense.h"

/* Add one row of left, times one panel of a dense tile, to sums. */
#define ADD_ROW_PRODUCT(left, row, panel, sums)                                                    \
    for (int32_t entry = 0, entries = (left)->counts[row]; entry < entries; entry++) {             \
        const VD *from = (const VD *)((panel) + (left)->columns[entry][row] * PANEL);              \
        const double by = (left)->values[entry][row];                                              \
        UNROLLED for (int32_t k = 0; k < 8; k++)                                                   \
            (sums)[k] += by * from[k];                                                             \
    }

/* total += left * right, at least on and below the diagonal. */
TARGET CONTRACTED static void NAME(add_triangle)(const SparseTile *left, const double *right,
                                                 double *total) {
    CONTRACT
    for (int32_t column = 0; column < BLOCK_SIDE; column += PANEL)
        for (int32_t row = column; row < BLOCK_SIDE; row++) {
            VD sums[8], *held = (VD *)(total + PLACE(row, column));
            UNROLLED for (int32_t k = 0; k < 8; k++)
                sums[k] = held[k];
            ADD_ROW_PRODUCT(left, row, right + column * BLOCK_SIDE, sums)
            UNROLLED for (int32_t k = 0; k < 8; k++)
                held[k] = sums[k];
        }
}

/* out = left * right, rounded to float32. The rows of out are pitch values apart. */
TARGET CONTRACTED static void NAME(write_product)(const SparseTile *left, const double *right,
                                                  float *out, int64_t pitch) {
    CONTRACT
    for (int32_t column = 0; column < BLOCK_SIDE; column += PANEL)
        for (int32_t row = 0; row < BLOCK_SIDE; row++) {
            VD sums[8] = {{0.0}};
            ADD_ROW_PRODUCT(left, row, right + column * BLOCK_SIDE, sums)
            UNROLLED for (int32_t k = 0; k < 8; k++)
                ((VH *)(out + row * pitch + column))[k] = __builtin_convertvector(sums[k], VH);
        }
}

/* Raise each side's peak to its largest magnitude in some lines of a block. */
TARGET static void NAME(find_peaks)(const TensorStep *step, int64_t first_side, int32_t sides,
                                    int64_t first_line, int32_t lines, int32_t *positions,
                                    float *restrict peaks) {
    const Stripes *stripes = &step->stripes;
    const int32_t is_tall = stripes->rows > stripes->width;
    const int64_t top = is_tall ? first_line : first_side, left = is_tall ? first_side : first_line;
    const int64_t ahead = 16 * stripes->width / stripes->parts;
    for (int64_t row = top; row < top + (is_tall ? lines : sides); row++) {
        if (step->rare_rows[row])
            continue;
        int64_t first = row * stripes->width + left;
        int32_t found = is_tall ? sides : lines;
        if (stripes->offsets != NULL)
            found = locate(stripes, first, found, &first, positions);
        const float *values = step->values + first;
        if (is_tall && stripes->offsets == NULL) {
            READ_AHEAD(values, ahead), READ_AHEAD(values, ahead + found / 2);
            for (int32_t i = 0; i < found; i++) {
                const float size = __builtin_fabsf(values[i]);
                peaks[i] = size > peaks[i] ? size : peaks[i];
            }
            continue;
        }
        if (is_tall) {
            READ_AHEAD(values, ahead), READ_AHEAD(values, ahead + found);
            READ_AHEAD((uintptr_t)stripes->offsets + first, ahead / 4);
            for (int32_t i = 0; i < found; i++) {
                float size = __builtin_fabsf(values[i]), peak = peaks[positions[i]];
                peaks[positions[i]] = size > peak ? size : peak;
            }
            continue;
        }
        int32_t largest = 0, bits; /* unlike a maximum of floats, this one is vectorised */
        for (int32_t i = 0; i < found; i++) {
            __builtin_memcpy(&bits, values + i, sizeof bits);
            largest = (bits & INT32_MAX) > largest ? bits & INT32_MAX : largest;
        }
        __builtin_memcpy(peaks + (row - top), &largest, sizeof largest);
    }
}

/* Quantise a tile. For a Gram matrix each side has a grid, the sparse tile gets a row per side, and
 * the dense one a row per line. Otherwise there is one grid, and the sparse tile gets the lines. */
TARGET static inline __attribute__((always_inline)) void
NAME(read_tile)(const TensorStep *step, const int32_t is_gram, const int32_t is_tall, int64_t top,
                int64_t left, const double *grids, SparseTile *sparse, double *restrict dense) {
    const Stripes *stripes = &step->stripes;
    const uint32_t rows = AT_MOST(BLOCK_SIDE, stripes->rows - top);
    const int32_t columns = AT_MOST(BLOCK_SIDE, stripes->width - left);
    int32_t positions[BLOCK_SIDE + 2];
    __builtin_memset(sparse->counts, 0, sizeof sparse->counts);
    if (is_gram)
        __builtin_memset(dense, 0, BLOCK_SIDE * BLOCK_SIDE * sizeof *dense);
    for (uint32_t row = 0; row < rows; row++) {
        if (step->rare_rows[top + row])
            continue;
        int64_t first;
        const int32_t found =
            locate(stripes, (top + row) * stripes->width + left, columns, &first, positions);
        const float *values = step->values + first;
        const double own = grids[is_gram ? row : 0], shared = *grids;
        READ_AHEAD(values, 2 * found);
        for (int32_t i = 0; i < found; i++) {
            const uint32_t column = positions[i];
            const double grid = !is_gram ? shared : is_tall ? grids[column] : own;
            const double value = (values[i] + grid) - grid;
            if (is_gram)
                dense[is_tall ? PLACE(row, column) : PLACE(column, row)] = value;
            if (is_gram != is_tall) {
                sparse->values[i][row] = value, sparse->columns[i][row] = column;
                continue;
            }
            const int32_t entry = sparse->counts[column]++;
            sparse->values[entry][column] = value, sparse->columns[entry][column] = row;
        }
        if (is_gram != is_tall)
            sparse->counts[row] = found;
    }
}

/* NAME(product) for square matrices. In a whole tile, the values of a column are in the same few
 * cache sets, so the right factor's columns are copied first. */
TARGET static void NAME(square_product)(const double *left, const double *right, int32_t n,
                                        double *restrict out) {
    if (n < BLOCK_SIDE) {
        NAME(product)(left, right, n, n, n, out);
        return;
    }
    for (int32_t j = 0; j < BLOCK_SIDE; j += 2 * DOUBLES) {
        VD columns[BLOCK_SIDE][2];
        for (int32_t k = 0; k < BLOCK_SIDE; k++)
            __builtin_memcpy(columns[k], right + k * BLOCK_SIDE + j, sizeof columns[k]);
        for (int32_t i = 0; i < BLOCK_SIDE; i += 4) {
            VD sums[4][2] = {{{0.0}}};
            _Pragma("GCC unroll 4") for (int32_t k = 0; k < BLOCK_SIDE; k++)
                UNROLLED for (int32_t row = 0; row < 4; row++) {
                    sums[row][0] += left[(i + row) * BLOCK_SIDE + k] * columns[k][0];
                    sums[row][1] += left[(i + row) * BLOCK_SIDE + k] * columns[k][1];
                }
            UNROLLED for (int32_t row = 0; row < 4; row++) {
                VD *to = (VD *)(out + (i + row) * BLOCK_SIDE + j);
                to[0] = sums[row][0], to[1] = sums[row][1];
            }
        }
    }
}

TARGET static double NAME(trace)(const double *matrix, int32_t n) {
    double sum = 0.0;
    for (int32_t i = 0; i < n; i++)
        sum += matrix[i * n + i];
    return sum;
}

/* Write the transpose of _whitening's quantised result as a dense tile. This overwrites the n x n
 * Gram matrix, whose trace is not 0, and the three tiles that follow it. */
TARGET static void NAME(whiten)(double *gram, int32_t n, double *out) {
    double *factor = gram + BLOCK_SIDE * BLOCK_SIDE, *mixing = factor + BLOCK_SIDE * BLOCK_SIDE;
    double *spare = mixing + BLOCK_SIDE * BLOCK_SIDE;
    const double total = NAME(trace)(gram, n), weakest = WEAKEST / __builtin_sqrt(n);
    for (int32_t i = 0; i < n * n; i++)
        gram[i] /= total;
    for (double low = weakest; low < EVEN_ENOUGH;) {
        const double square = 3 / (1 + low + low * low), linear = 1.5 * __builtin_sqrt(square);
        const double cubic = linear * square / 3;
        for (int32_t i = 0; i < n * n; i++)
            factor[i] = 0.0 - gram[i] * cubic;
        for (int32_t i = 0; i < n; i++)
            factor[i * n + i] = linear - gram[i * n + i] * cubic;
        if (low > weakest) /* at first it is the identity */
            NAME(square_product)(factor, mixing, n, spare);
        __builtin_memcpy(mixing, low > weakest ? spare : factor, n * n * sizeof *mixing);
        low *= linear - cubic * low * low;
        NAME(square_product)(factor, gram, n, spare);
        if (low < EVEN_ENOUGH)
            NAME(square_product)(spare, factor, n, gram);
        else /* only the trace is still needed */
            for (int32_t i = 0; i < n; i++) {
                gram[i * n + i] = 0.0;
                for (int32_t k = 0; k < n; k++)
                    gram[i * n + i] += spare[i * n + k] * factor[k * n + i];
            }
    }
    const double norm = __builtin_sqrt(NAME(trace)(gram, n));
    __builtin_memset(out, 0, BLOCK_SIDE * BLOCK_SIDE * sizeof *out);
    for (int32_t i = 0; i < n; i++) {
        double *row = mixing + i * n, largest = 0.0;
        for (int32_t j = 0; j < n; j++)
            row[j] /= norm;
        for (int32_t j = 0; j < n; j++)
            largest = __builtin_fabs(row[j]) > largest ? __builtin_fabs(row[j]) : largest;
        const double grid = rounder_of(largest);
        for (int32_t j = 0; j < n; j++)
            out[PLACE(j, i)] = (row[j] + grid) - grid;
    }
}

TARGET static void NAME(block_mixing)(const TensorStep *step, int64_t block, void *scratch,
                                      double *mixing, double *span_grids) {
    StepScratch *work = (StepScratch *)aligned(scratch);
    const int64_t rows = step->stripes.rows, width = step->stripes.width, first = block * BLOCK_SIDE;
    const int32_t is_tall = rows > width, sides = AT_MOST(BLOCK_SIDE, AT_MOST(rows, width) - first);
    const int64_t length = is_tall ? rows : width;
    double *exact = work->tiles[0], *gram = work->tiles[1], *dense = work->tiles[2];
    __builtin_memset(gram, 0, sizeof work->tiles[1]);
    for (int64_t start = 0; start < length; start += BLOCK_COLUMNS) {
        const int32_t lines = AT_MOST(BLOCK_COLUMNS, length - start);
        float peaks[BLOCK_SIDE] = {0.0f}, peak = 0.0f;
        double grids[BLOCK_SIDE];
        NAME(find_peaks)(step, first, sides, start, lines, work->positions, peaks);
        for (int32_t side = 0; side < BLOCK_SIDE; side++) {
            grids[side] = rounder_of(peaks[side]);
            peak = peaks[side] > peak ? peaks[side] : peak;
        }
        span_grids[start / BLOCK_COLUMNS] = rounder_of(peak);
        __builtin_memset(exact, 0, sizeof work->tiles[0]);
        for (int64_t line = start; line < start + lines; line += BLOCK_SIDE) {
            const int64_t top = is_tall ? line : first, left = is_tall ? first : line;
            if (step->stripes.offsets == NULL) {
                NAME(add_dense_gram)(step, top, left, grids, work, dense, exact);
                continue;
            }
            if (is_tall)
                NAME(read_tile)(step, 1, 1, top, left, grids, &work->sparse, dense);
            else
                NAME(read_tile)(step, 1, 0, top, left, grids, &work->sparse, dense);
            NAME(add_triangle)(&work->sparse, dense, exact);
        }
        for (int32_t i = 0; i < sides; i++)
            for (int32_t j = 0; j <= i; j++)
                gram[j * sides + i] = gram[i * sides + j] += exact[PLACE(i, j)];
    }
    if (NAME(trace)(gram, sides) != 0.0) {
        NAME(whiten)(gram, sides, mixing);
        return;
    }
    for (int64_t start = 0; start < length; start += BLOCK_COLUMNS)
        span_grids[start / BLOCK_COLUMNS] = 0.0;
}

/* Write a span of the aggregate, of at most CHUNK values, with zeros where none was sent. */
TARGET static void NAME(scatter)(const TensorStep *step, int64_t start, int32_t length,
                                 int32_t *positions, float *restrict out) {
    if (step->stripes.offsets == NULL) {
        __builtin_memcpy(out, step->values + start, length * sizeof *out);
        return;
    }
    int64_t first;
    const int32_t found = locate(&step->stripes, start, length, &first, positions);
    __builtin_memset(out, 0, length * sizeof *out);
    for (int32_t i = 0; i < found; i++)
        out[positions[i]] = step->values[first + i];
}

/* Step such a span. mixed is its orthogonalized aggregate, or NULL if that is the aggregate. */
TARGET static void NAME(step_chunk)(const TensorStep *step, int64_t start, int32_t length,
                                    const float *mixed, StepScratch *work, const float *weights,
                                    const float *momentum, float *restrict next_weights,
                                    float *restrict next_momentum) {
    const float decay = step->decay, ahead = step->ahead, rate = step->rate;
    const float *gradient = work->gradient, *added = mixed ? mixed : gradient;
    const int32_t nesterov = step->nesterov;
    NAME(scatter)(step, start, length, work->positions, work->gradient);
    for (int32_t i = 0; i < length; i++) {
        const float before = momentum[i], after = before * decay + added[i];
        next_momentum[i] = after;
        next_weights[i] = weights[i] - ((nesterov ? after : before) * ahead + gradient[i]) * rate;
    }
}

TARGET static void NAME(step_span)(const TensorStep *step, int64_t start, int64_t length,
                                   void *scratch, const float *weights, const float *momentum,
                                   float *next_weights, float *next_momentum) {
    for (int64_t at = 0; at < length; at += CHUNK)
        NAME(step_chunk)(step, start + at, AT_MOST(CHUNK, length - at), NULL,
                         (StepScratch *)aligned(scratch), weights + at, momentum + at,
                         next_weights + at, next_momentum + at);
}

/* Write one tile of the orthogonalized aggregate to work->mixed, from its column `to` on. */
TARGET static void NAME(mix_tile)(const TensorStep *step, int64_t top, int64_t left, int32_t to,
                                  const double *mixings, const double *span_grids,
                                  StepScratch *work) {
    const int64_t rows = step->stripes.rows, width = step->stripes.width;
    const int32_t is_tall = rows > width;
    const int64_t block = is_tall ? left / BLOCK_SIDE : 0;
    const int64_t spans = ((is_tall ? rows : width) + BLOCK_COLUMNS - 1) / BLOCK_COLUMNS;
    const double *grid = span_grids + block * spans + (is_tall ? top : left) / BLOCK_COLUMNS;
    const double *mixing = mixings + block * BLOCK_SIDE * BLOCK_SIDE;
    if (*grid == 0.0) { /* a block of zeros stays as it is, with their signs */
        for (int32_t row = 0; row < AT_MOST(BLOCK_SIDE, rows - top); row++)
            NAME(scatter)(step, (top + row) * width + left, AT_MOST(BLOCK_SIDE, width - left),
                          work->positions, work->mixed[row] + to);
    } else if (step->stripes.offsets == NULL) {
        NAME(mix_dense)(step, top, left, to, mixing, *grid, work);
    } else if (is_tall) {
        NAME(read_tile)(step, 0, 1, top, left, grid, &work->sparse, NULL);
        NAME(write_product)(&work->sparse, mixing, work->mixed[0] + to, CHUNK + LINE);
    } else {
        NAME(read_tile)(step, 0, 0, top, left, grid, &work->sparse, NULL);
        NAME(write_product)(&work->sparse, mixing, work->transposed[0], BLOCK_SIDE);
        transpose_tile(work->transposed[0], work->mixed[0] + to, CHUNK + LINE);
    }
}

TARGET static void NAME(step_rows)(const TensorStep *step, int64_t first, int64_t last,
                                   double *mixings, double *span_grids, void *scratch,
                                   const float *weights, const float *momentum, float *next_weights,
                                   float *next_momentum) {
    StepScratch *work = (StepScratch *)aligned(scratch);
    const int64_t width = step->stripes.width;
    for (int64_t top = first; top < last; top += BLOCK_SIDE) {
        if (step->stripes.rows <= width)
            NAME(block_mixing)(step, top / BLOCK_SIDE, scratch, mixings, span_grids);
        for (int64_t left = 0; left < width; left += CHUNK) {
            const int32_t columns = AT_MOST(CHUNK, width - left);
            for (int32_t to = 0; to < columns; to += BLOCK_SIDE)
                NAME(mix_tile)(step, top, left + to, to, mixings, span_grids, work);
            for (int64_t row = top; row < AT_MOST(top + BLOCK_SIDE, last); row++) {
                const float *mixed = step->rare_rows[row] ? NULL : work->mixed[row - top];
                const int64_t at = (row - first) * width + left;
                NAME(step_chunk)(step, row * width + left, columns, mixed, work, weights + at,
                                 momentum + at, next_weights + at, next_momentum + at);
            }
        }
    }
}

#undef PANEL
#undef PLACE
#undef ADD_ROW_PRODUCT
