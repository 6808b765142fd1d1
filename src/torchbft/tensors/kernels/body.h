/* The kernels for one SIMD level. kernels.c defines NAME, TARGET, VECTOR_BYTES, SIDE, MINIMUM,
 * MAXIMUM and WIDENED before each inclusion, and this file undefines them. */

#define VF NAME(floats)
#define VD NAME(doubles)
#define VU NAME(unaligned)
#define VH NAME(halves)
#define VW NAME(unaligned_doubles)
#define VI NAME(integers)
#define SINGLES (VECTOR_BYTES / 4)
#define DOUBLES (VECTOR_BYTES / 8)
typedef float VF __attribute__((vector_size(VECTOR_BYTES), may_alias));
typedef double VD __attribute__((vector_size(VECTOR_BYTES), may_alias));
typedef float VU __attribute__((vector_size(VECTOR_BYTES), aligned(4), may_alias));
typedef float VH __attribute__((vector_size(VECTOR_BYTES / 2), aligned(4), may_alias));
typedef double VW __attribute__((vector_size(VECTOR_BYTES), aligned(8), may_alias));
typedef int32_t VI __attribute__((vector_size(VECTOR_BYTES), may_alias));

/* Return count values of a row, zero-padded to a multiple of COLUMNS. They are copied to spare only
 * if padding is needed. A NULL row is the zero vector. */
TARGET static inline const float *NAME(padded)(const float *row, int64_t at, int64_t count,
                                               float *restrict spare) {
    if (row == NULL || count % COLUMNS == 0)
        return row ? row + at : ZEROS;
    __builtin_memset(spare + count / COLUMNS * COLUMNS, 0, COLUMNS * sizeof(float));
    return __builtin_memcpy(spare, row + at, count * sizeof(float));
}

/* Whether any bit is set. */
TARGET static inline int32_t NAME(any)(VI bits) {
    int64_t words[DOUBLES], all = 0;
    __builtin_memcpy(words, &bits, VECTOR_BYTES);
    UNROLLED for (int32_t lane = 0; lane < DOUBLES; lane++)
        all |= words[lane];
    return all != 0;
}

/* Whether the sums of count <= COLUMNS columns of m rows are finite, and hence every value is. */
TARGET static int32_t NAME(finite)(const float *const *rows, int32_t m, int64_t at, int32_t count) {
    float spare[COLUMNS];
    VF total = {0};
    for (int32_t row = 0; row < m; row++) {
        const VU *x = (const VU *)NAME(padded)(rows[row], at, count, spare);
        for (int32_t j = 0; j < COLUMNS / SINGLES; j += 4)
            total += (x[j] + x[j + 1]) + (x[j + 2] + x[j + 3]);
    }
    return !NAME(any)((VI)(total - total));
}

/* Run comparators on the tile, in place. */
TARGET static void NAME(merge)(float *tile, const int32_t *pairs, int32_t comparators) {
    for (int32_t i = 0; i < comparators; i++) {
        float *restrict low = tile + COLUMNS * pairs[3 * i];
        float *restrict high = tile + COLUMNS * pairs[3 * i + 1];
        int32_t wanted = pairs[3 * i + 2];
        if (wanted == BOTH) {
            for (int32_t j = 0; j < COLUMNS; j++) {
                float a = low[j], b = high[j];
                float least = a < b ? a : b, most = a > b ? a : b;
                low[j] = least;
                high[j] = most;
            }
        } else if (wanted == LOW) {
            for (int32_t j = 0; j < COLUMNS; j++)
                low[j] = low[j] < high[j] ? low[j] : high[j];
        } else {
            for (int32_t j = 0; j < COLUMNS; j++)
                high[j] = low[j] > high[j] ? low[j] : high[j];
        }
    }
}

#include "network.h"

/* Move the count values nearest to the median of m sorted ranks to the first count rows. */
TARGET static void NAME(keep_nearest)(float *tile, int32_t m, int32_t count, float *middle) {
    int32_t both = m % 2 == 0;
    for (int32_t j = 0; j < COLUMNS; j++) {
        middle[j] = tile[(m - 1) / 2 * COLUMNS + j];
        middle[COLUMNS + j] = tile[m / 2 * COLUMNS + j];
    }
    for (int32_t low = m - count - 1; low >= 0; low--) { /* downwards, so swaps can cascade */
        float *restrict below = tile + low * COLUMNS;
        const float *restrict above = tile + (low + count) * COLUMNS;
        for (int32_t j = 0; j < COLUMNS; j++) {
            float up = above[j] - middle[j], down = middle[j] - below[j];
            float up2 = up + (above[j] - middle[COLUMNS + j]);
            float down2 = down + (middle[COLUMNS + j] - below[j]);
            int32_t swap = both ? up2 < down2 : up < down;
            below[j] = swap ? above[j] : below[j];
        }
    }
}

/* out = mean of count rows of the tile, added in order. If exact, sum in float64 and round once. */
TARGET static void NAME(mean)(const float *tile, int32_t count, int32_t exact, float *out) {
    if (count == 1) {
        for (int32_t j = 0; j < COLUMNS; j++)
            out[j] = tile[j] + 0.0f; /* turns -0 into +0 */
    } else if (exact) {
        for (int32_t j = 0; j < COLUMNS; j += 4 * DOUBLES) {
            VD total[4] = {{0.0}};
            for (int32_t row = 0; row < count; row++)
                for (int32_t k = 0; k < 4; k++)
                    total[k] += WIDENED(((const VH *)(tile + row * COLUMNS + j))[k]);
            for (int32_t k = 0; k < 4; k++) /* halving is exact and faster than dividing */
                ((VH *)(out + j))[k] = __builtin_convertvector(
                    count == 2 ? total[k] * 0.5 : total[k] / (double)count, VH);
        }
    } else {
        float share = (float)(1.0 / count);
        for (int32_t j = 0; j < COLUMNS; j += 4 * SINGLES) {
            VF total[4] = {{0.0f}};
            for (int32_t row = 0; row < count; row++)
                for (int32_t k = 0; k < 4; k++)
                    total[k] += ((const VF *)(tile + row * COLUMNS + j))[k];
            for (int32_t k = 0; k < 4; k++)
                ((VU *)(out + j))[k] = total[k] * share;
        }
    }
}

TARGET static int32_t NAME(ranks)(const float *const *rows, int32_t m, int64_t d,
                                  const int32_t *pairs, int32_t comparators, int32_t first,
                                  int32_t last, int32_t nearest, int32_t exact, int32_t guarded,
                                  void *scratch, float *out) {
    float *tile = (float *)aligned(scratch), result[COLUMNS];
    int32_t middle = first == (m - 1) / 2 && last == m / 2 + 1 && !nearest;
    for (int64_t at = 0; at < d; at += COLUMNS) {
        int32_t count = d - at < COLUMNS ? (int32_t)(d - at) : COLUMNS;
        NAME(place)(rows, m, at, count, pairs, comparators, middle, tile);
        if (guarded && !NAME(finite)(rows, m, at, count))
            return 0;
        if (nearest)
            NAME(keep_nearest)(tile, m, nearest, tile + m * COLUMNS);
        float *to = count == COLUMNS ? out + at : result;
        NAME(mean)(tile + first * COLUMNS, nearest ? nearest : last - first, exact, to);
        if (count < COLUMNS)
            for (int32_t j = 0; j < count; j++)
                out[at + j] = result[j];
    }
    return 1;
}

/* out = sum of w_i * x_i in row order. Rows are read STREAMS at a time, as many as the CPU can
 * prefetch, and accumulated in a tile that stays in cache. The last group writes directly to
 * out. */
#define WEIGHTED(name, real, vector, narrow, widened)                                              \
    TARGET static int32_t NAME(name)(const float *const *rows, const double *weights, int32_t u,   \
                                     int64_t d, int32_t guarded, float *out) {                     \
        enum { LANES = VECTOR_BYTES / sizeof(real), WIDE = AT_MOST(COLUMNS / LANES, 8) };          \
        vector total[BLOCK_COLUMNS / LANES];                                                       \
        int64_t whole = d - d % COLUMNS;                                                           \
        while (u > 1 && weights[u - 1] == 0.0)                                                     \
            u--;                                                                                   \
        for (int64_t at = 0; at < whole; at += BLOCK_COLUMNS) {                                    \
            int64_t count = AT_MOST(whole - at, BLOCK_COLUMNS);                                    \
            narrow *to = (narrow *)(out + at);                                                     \
            for (int32_t row = 0, begun = 0; row < u; begun = 1) {                                 \
                const narrow *from[STREAMS];                                                       \
                real by[STREAMS];                                                                  \
                int32_t some = 0;                                                                  \
                for (; row < u && some < STREAMS; row++)                                           \
                    if (weights[row] != 0.0) {                                                     \
                        from[some] = (const narrow *)(rows[row] + at);                             \
                        by[some++] = (real)weights[row];                                           \
                    }                                                                              \
                for (int64_t j = 0; j * LANES < count; j += WIDE) {                                \
                    vector sum[WIDE] = {{0}}, *held = total + j;                                   \
                    if (begun)                                                                     \
                        UNROLLED for (int32_t k = 0; k < WIDE; k++)                                \
                            sum[k] = held[k];                                                      \
                    for (int32_t i = 0; i < some; i++) {                                           \
                        const narrow *x = from[i] + j;                                             \
                        UNROLLED for (int32_t line = 0; line < WIDE * LANES; line += LINE)         \
                            if (sizeof(real) > sizeof(float)) /* float32 is already load-bound */  \
                                READ_AHEAD(x, 2 * WIDE * LANES + line);                            \
                        UNROLLED for (int32_t k = 0; k < WIDE; k++)                                \
                            sum[k] += widened(x[k]) * by[i];                                       \
                    }                                                                              \
                    if (row < u) {                                                                 \
                        UNROLLED for (int32_t k = 0; k < WIDE; k++)                                \
                            held[k] = sum[k];                                                      \
                        continue;                                                                  \
                    }                                                                              \
                    vector seen = sum[0] + sum[1];                                                 \
                    UNROLLED for (int32_t k = 2; k < WIDE; k += 2)                                 \
                        seen += sum[k] + sum[k + 1];                                               \
                    if (guarded && NAME(any)((VI)(seen - seen)))                                   \
                        return 0;                                                                  \
                    UNROLLED for (int32_t k = 0; k < WIDE; k++)                                    \
                        (to + j)[k] = __builtin_convertvector(sum[k], narrow);                     \
                }                                                                                  \
            }                                                                                      \
        }                                                                                          \
        real rest[COLUMNS] = {0};                                                                  \
        for (int32_t row = 0; row < u; row++)                                                      \
            if (weights[row] != 0.0)                                                               \
                for (int64_t j = 0; j < d - whole; j++)                                            \
                    rest[j] += (real)rows[row][whole + j] * (real)weights[row];                    \
        for (int64_t j = 0; j < d - whole; j++) {                                                  \
            if (guarded && rest[j] - rest[j] != 0)                                                 \
                return 0;                                                                          \
            out[whole + j] = (float)rest[j];                                                       \
        }                                                                                          \
        return 1;                                                                                  \
    }
WEIGHTED(weighted_f, float, VF, VU, )
WEIGHTED(weighted_d, double, VD, VH, WIDENED)

/* The rounding constant (1.5 * 2^52 steps) of a grid on which the block's largest product is at
 * most 2^bits steps. */
TARGET static double NAME(grid)(const float *const *rows, const double *weights, int32_t u,
                                int64_t d, int32_t bits) {
    union {
        double real;
        int64_t bits;
    } largest = {0.0};
    for (int32_t row = 0; row < u; row++) {
        if (weights[row] == 0.0)
            continue;
        float spare[COLUMNS], highest = 0.0f;
        VF peak = {0};
        for (int64_t at = 0; at < d; at += COLUMNS) {
            const VU *from = (const VU *)NAME(padded)(rows[row], at, AT_MOST(d - at, COLUMNS), spare);
            VF most = {0}; /* a separate accumulator shortens the dependency chain */
            for (int32_t j = 0; j < COLUMNS / SINGLES; j++)
                most = MAXIMUM((VF)((VI)from[j] & INT32_MAX), most);
            peak = MAXIMUM(most, peak);
        }
        for (int32_t lane = 0; lane < SINGLES; lane++)
            highest = highest > peak[lane] ? highest : peak[lane];
        double product = (double)highest * weights[row]; /* rounding is monotonic */
        largest.real = largest.real > product ? largest.real : product;
    }
    uint64_t field = largest.bits >> 52;
    largest.bits = ((field > LEAST_FIELD ? field : LEAST_FIELD) + 1 + 52 - bits) << 52;
    return largest.real * 1.5;
}

/* The float64 sum of squares of one block of a row. If exact, the values are quantised first. */
TARGET CONTRACTED static double NAME(square)(const float *row, int64_t d, int32_t exact) {
    CONTRACT
    double one = 1.0, total = 0.0;
    double grid = exact ? NAME(grid)(&row, &one, 1, d, QUANTISED_BITS) : 0.0;
    VD sums[8] = {{0.0}};
    for (int64_t at = 0; at < d; at += COLUMNS) {
        float spare[COLUMNS];
        const VH *from = (const VH *)NAME(padded)(row, at, AT_MOST(d - at, COLUMNS), spare);
        UNROLLED for (int32_t line = 0; line < COLUMNS; line += LINE)
            READ_AHEAD(row + at, BLOCK_COLUMNS + line);
        if (exact)
            UNROLLED for (int32_t j = 0; j < COLUMNS / DOUBLES; j++) {
                VD x = (WIDENED(from[j]) + grid) - grid;
                sums[j % 8] += x * x;
            }
        else
            UNROLLED for (int32_t j = 0; j < COLUMNS / DOUBLES; j++) {
                VD x = WIDENED(from[j]);
                sums[j % 8] += x * x;
            }
    }
    UNROLLED for (int32_t k = 1; k < 8; k++)
        sums[0] += sums[k];
    UNROLLED for (int32_t lane = 0; lane < DOUBLES; lane++)
        total += sums[0][lane];
    return total;
}

/* out (m x d, rows stride apart) = sums of w_i * x_i, with every product rounded to one grid. Sums
 * on the grid are exact, so each is computed as the total minus its few excluded rows. */
TARGET static void NAME(on_grid)(const float *const *rows, const double *weights, int32_t u,
                                 const int32_t *absent, int32_t m, int64_t d, int32_t bits,
                                 void *scratch, int64_t stride, float *out) {
    enum { LANES = VECTOR_BYTES / 8 };
    double grid = NAME(grid)(rows, weights, u, d, bits);
    double *terms = (double *)aligned(scratch);
    for (int64_t at = 0; at < d; at += COLUMNS) {
        int32_t count = d - at < COLUMNS ? (int32_t)(d - at) : COLUMNS;
        VD all[COLUMNS / LANES] = {{0.0}};
        for (int32_t row = 0; row < u; row++) {
            float spare[COLUMNS];
            const VH *from = (const VH *)NAME(padded)(rows[row], at, count, spare);
            VD *to = (VD *)(terms + row * COLUMNS);
            double by = weights[row];
            for (int32_t j = 0; j < COLUMNS / LANES; j++)
                all[j] += to[j] = (WIDENED(from[j]) * by + grid) - grid;
        }
        const int32_t *some = absent;
        for (int32_t sum = 0; sum < m; sum++, some += u + 1) {
            float result[COLUMNS], *to = count == COLUMNS ? out + sum * stride + at : result;
            for (int32_t j = 0; j < COLUMNS; j += 8 * LANES) {
                VD rest[8];
                READ_AHEAD(to + j, COLUMNS), READ_AHEAD(to + j + 4 * LANES, COLUMNS);
                UNROLLED for (int32_t k = 0; k < 8; k++)
                    rest[k] = all[j / LANES + k];
                for (int32_t i = 1; i <= some[0]; i++)
                    UNROLLED for (int32_t k = 0; k < 8; k++)
                        rest[k] -= ((const VD *)(terms + some[i] * COLUMNS + j))[k];
                UNROLLED for (int32_t k = 0; k < 8; k++)
                    ((VH *)(to + j))[k] = __builtin_convertvector(rest[k], VH);
            }
            for (int32_t j = 0; count < COLUMNS && j < count; j++)
                out[sum * stride + at + j] = result[j];
        }
    }
}

/* Mix the columns from start to stop in blocks of width columns. out corresponds to column
 * start. */
TARGET static void NAME(mixed)(const float *const *rows, int32_t n, int64_t start, int64_t stop,
                               const double *weights, const int32_t *absent, int32_t m,
                               int64_t width, int32_t bits, void *scratch, int64_t stride,
                               float *out) {
    const float **from = (const float **)aligned(scratch);
    for (int64_t at = start; at < stop; at += width, out += width) {
        int64_t count = AT_MOST(stop - at, width);
        for (int32_t row = 0; row < n; row++)
            from[row] = rows[row] + at;
        if (absent)
            NAME(on_grid)(from, weights, n, absent, m, count, bits, from + n, stride, out);
        for (int32_t sum = 0; !absent && sum < m; sum++)
            NAME(weighted_d)(from, weights + sum * n, n, count, 0, out + sum * stride);
    }
}

/* Mix and then rank each block of width columns while it is in cache. */
TARGET static void NAME(mixed_ranks)(const float *const *rows, int32_t n, int64_t d,
                                     const double *weights, const int32_t *absent, int32_t m,
                                     int64_t width, int32_t bits, const int32_t *pairs,
                                     int32_t comparators, int32_t first, int32_t last,
                                     int32_t nearest, void *scratch, float *out) {
    const float **sums = (const float **)aligned(scratch);
    float *mixed = (float *)aligned(sums + m);
    void *rest = mixed + m * width;
    for (int64_t at = 0; at < d; at += width) {
        int64_t count = d - at < width ? d - at : width;
        NAME(mixed)(rows, n, at, at + count, weights, absent, m, width, bits, rest, count, mixed);
        for (int32_t sum = 0; sum < m; sum++)
            sums[sum] = mixed + sum * count;
        NAME(ranks)(sums, m, count, pairs, comparators, first, last, nearest, 1, 0, rest, out + at);
    }
}

TARGET static void NAME(run_mean)(const float *block, int64_t n, int64_t d, const int64_t *counts,
                                  int64_t runs, const double *factors, float *out) {
    for (int64_t run = 0, at = 0; run < runs; run++)
        for (int64_t end = at + counts[run], count; at < end; at += count) {
            double sums[COLUMNS] = {0.0};
            count = AT_MOST(COLUMNS, end - at);
            for (int64_t row = 0; row < n; row++)
                for (int64_t j = 0; j < count; j++)
                    sums[j] += factors[row * runs + run] * block[row * d + at + j];
            for (int64_t j = 0; j < count; j++)
                out[at + j] = (float)(sums[j] / (double)n);
        }
}

#include "codec.h"
#include "gram.h"
#include "matrices.h"
#include "bits.h"
#include "encode.h"
#include "step.h"
#include "linear.h"

#undef VF
#undef VD
#undef VU
#undef VH
#undef VW
#undef VI
#undef SINGLES
#undef DOUBLES
#undef WEIGHTED
#undef NAME
#undef TARGET
#undef VECTOR_BYTES
#undef SIDE
#undef MINIMUM
#undef MAXIMUM
#undef WIDENED
