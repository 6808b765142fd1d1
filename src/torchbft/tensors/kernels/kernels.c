/* CPU kernels for the aggregation rules, the codecs, the outer step and serving.
 *
 * The reference implementation in tensors/exact, aggregation, compression and step defines what
 * each function computes; "bitwise identical" below means identical to it. The library uses no
 * Python API and is loaded with ctypes (see __init__.py). It is stateless, and the caller allocates
 * all memory.
 *
 * body.h is compiled once per SIMD level, and the caller selects a level up to tb_level(). Compile
 * with -ffp-contract=off and without -ffast-math: a product and a sum must be rounded separately
 * unless they are exact. */
#include <stddef.h>
#include <stdint.h>
#include <string.h>
#if defined(__x86_64__) && !defined(TB_PORTABLE) /* tests define TB_PORTABLE */
#define TB_X86
#include <immintrin.h>
#endif

#define TB_VERSION 17 /* of the interface and arithmetic; must equal kernels.VERSION */

#if !defined(__GNUC__)
#error "GCC or Clang vector extensions are required; without them torchbft uses its reference code"
#endif

/* Columns processed at a time: 64 such rows take a third of the L1 cache. A multiple of every SIMD
 * width. */
#define COLUMNS 64
/* Rows sorted in registers. More rows are sorted in runs of this length, then merged. */
#define SORTED_ROWS 32
/* Bytes per row of a Gram tile: eight rows fit in the L1 cache. */
#define TILE_BYTES 4096
/* Columns accumulated in float32 lanes before the sum is flushed to float64. */
#define SPAN 16384
/* Values this large must be quantised in float64 (LARGEST_SINGLE in exact/scaling.py). */
#define LARGEST_SINGLE 0x1p100f
/* A quantised value is at most 2^20 steps of its row's grid; float32 has 23 mantissa bits. */
#define QUANTISED_BITS 20
#define MANTISSA_BITS 23
/* Smallest exponent field used for a float64 grid: 2^-400 (_FLOAT_BITS in exact/scaling.py). */
#define LEAST_FIELD (1023 - 400)
/* MIN_EXPONENT and BLOCK_COLUMNS in exact/scaling.py. */
#define LEAST_EXPONENT (-900)
#define BLOCK_COLUMNS 4096
/* Rows that a weighted sum reads concurrently. */
#define STREAMS 11
/* Float32 values per cache line. */
#define LINE 16
/* Maximum rows for tb_mean, which keeps their pointers and weights on the stack. */
#define MEAN_ROWS 256

/* The products that each point needs for a border: both references, the previous point, itself. */
enum { FIRST, SECOND, BEFORE, ITSELF, PARTNERS };

/* The longest part of the zero vector that is read at a time. */
alignas(64) static const float ZEROS[BLOCK_COLUMNS];

#define AT_MOST(value, most) ((value) < (most) ? (value) : (most))
#define UNROLLED _Pragma("GCC unroll 16")
/* Hardware prefetchers track only a few rows. Prefetching past the end of a row is harmless. */
#define READ_AHEAD(place, columns) __builtin_prefetch((void *)((uintptr_t)(place) + 4 * (columns)))

/* Which outputs of a comparator are needed. */
enum { LOW = 1, HIGH = 2, BOTH = 3 };

#if defined(__clang__)
#define CONTRACTED
#define CONTRACT _Pragma("clang fp contract(fast)")
#else
#define CONTRACTED __attribute__((optimize("fp-contract=fast")))
#define CONTRACT
#endif

/* Select a where the integer mask is set, and b elsewhere. */
#define CHOSEN(mask, a, b)                                                                         \
    ((typeof(a))((((mask) & (typeof((a) < (b)))(a))) | (~(mask) & (typeof((a) < (b)))(b))))

static inline char *aligned(void *memory) {
    return (char *)(((uintptr_t)memory + 63) & ~(uintptr_t)63);
}

#include "round.h"

#define NAME(name) name##_baseline
#define TARGET
#define VECTOR_BYTES 16
#define SIDE 3 /* side of the block of inner products kept in registers */
#if defined(TB_X86)
#define MINIMUM _mm_min_ps
#define MAXIMUM _mm_max_ps
#else
#define MINIMUM(a, b) CHOSEN((a) < (b), a, b)
#define MAXIMUM(a, b) CHOSEN((a) > (b), a, b)
#endif
#define WIDENED(half) __builtin_convertvector(half, VD)
#include "body.h"

#if defined(TB_X86)

#define NAME(name) name##_avx2
#define TARGET __attribute__((target("avx2,fma")))
#define VECTOR_BYTES 32
#define SIDE 3
#define MINIMUM _mm256_min_ps
#define MAXIMUM _mm256_max_ps
#define WIDENED _mm256_cvtps_pd /* GCC would compile the generic form to two conversions */
#include "body.h"

#if defined(__clang__)
#define TARGET __attribute__((target("avx512f,avx512bw,avx512dq,avx512vl,fma")))
#else
#define TARGET                                                                                     \
    __attribute__((target("avx512f,avx512bw,avx512dq,avx512vl,fma,prefer-vector-width=512")))
#endif
#define NAME(name) name##_avx512
#define VECTOR_BYTES 64
#define SIDE 4
#define MINIMUM _mm512_min_ps
#define MAXIMUM _mm512_max_ps
#define WIDENED _mm512_cvtps_pd
#include "body.h"

#define RUN(level, name, ...)                                                                      \
    ((level) >= 2 ? name##_avx512(__VA_ARGS__)                                                     \
     : (level) == 1 ? name##_avx2(__VA_ARGS__)                                                     \
                    : name##_baseline(__VA_ARGS__))
#else
#define RUN(level, name, ...) ((void)(level), name##_baseline(__VA_ARGS__))
#endif

#define EXPORT __attribute__((visibility("default")))

EXPORT int32_t tb_version(void) { return TB_VERSION; }

/* The highest SIMD level that the CPU and the OS support: 0 baseline, 1 AVX2, 2 AVX-512. */
EXPORT int32_t tb_level(void) {
#if defined(TB_X86)
    __builtin_cpu_init();
    if (!__builtin_cpu_supports("avx2") || !__builtin_cpu_supports("fma"))
        return 0;
    if (__builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
        __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl"))
        return 2;
    return 1;
#else
    return 0;
#endif
}

/* Write the mean of the ranks first <= r < last of each column of m rows. Bitwise identical to
 * mean_of.
 *
 * pairs: comparators (low, high, needed outputs) that merge the sorted runs of SORTED_ROWS.
 * nearest: if positive, average this many of all m values, those nearest to the median.
 * exact: sum in float64 and round once, instead of summing in float32.
 * guarded: return 0 before writing columns that may contain NaN or Inf.
 * scratch: COLUMNS * (m + 2) floats plus 64 bytes. */
EXPORT int32_t tb_ranks(int32_t level, const float *const *rows, int32_t m, int64_t d,
                        const int32_t *pairs, int32_t comparators, int32_t first, int32_t last,
                        int32_t nearest, int32_t exact, int32_t guarded, void *scratch, float *out) {
    return RUN(level, ranks, rows, m, d, pairs, comparators, first, last, nearest, exact, guarded,
               scratch, out);
}

/* out = sum of w_i * x_i over u rows. Rows of weight 0 are not read, and out may be one of the
 * rows.
 *
 * exact: add the rows in order in float64, then round once to float32, bitwise identical to
 *   weighted_sum. Otherwise compute in float32.
 * guarded: as in tb_ranks. */
EXPORT int32_t tb_weighted(int32_t level, const float *const *rows, const double *weights,
                           int32_t u, int64_t d, int32_t exact, int32_t guarded, float *out) {
    return exact ? RUN(level, weighted_d, rows, weights, u, d, guarded, out)
                 : RUN(level, weighted_f, rows, weights, u, d, guarded, out);
}

/* A guarded tb_weighted over the rows of a contiguous matrix, with weights 1/n. Also returns 0 if
 * the matrix is empty, has more than MEAN_ROWS rows, or overlaps out. */
EXPORT int32_t tb_mean(int32_t level, const float *matrix, int64_t n, int64_t d, int32_t exact,
                       float *out) {
    const float *rows[MEAN_ROWS];
    double weights[MEAN_ROWS];
    uintptr_t from = (uintptr_t)matrix, to = (uintptr_t)out, bytes = d * sizeof(float);
    if (n < 1 || d < 1 || n > MEAN_ROWS || (to < from + n * bytes && from < to + bytes))
        return 0;
    for (int64_t row = 0; row < n; row++)
        rows[row] = matrix + row * d, weights[row] = 1.0 / (double)n;
    return tb_weighted(level, rows, weights, (int32_t)n, d, exact, 1, out);
}

/* Add each row's squared norm to its total. If exact, bitwise identical to row_squares. Each block
 * of columns has its totals `apart` values after those of the block before. */
EXPORT void tb_squares(int32_t level, const float *const *rows, int32_t n, int64_t d,
                       int32_t exact, int64_t apart, double *total) {
    for (int32_t row = 0; row < n; row++)
        for (int64_t at = 0; at < d; at += BLOCK_COLUMNS)
            total[at / BLOCK_COLUMNS * apart + row] +=
                RUN(level, square, rows[row] + at, AT_MOST(d - at, BLOCK_COLUMNS), exact);
}

/* Write m weighted sums of n rows, stride values apart, in blocks of width columns. Bitwise
 * identical to Mixer.
 *
 * If absent is NULL, weights is m x n and each sum is computed as in tb_weighted. Otherwise weights
 * holds n non-negative values, and each row of absent (m x (n + 1)) holds the number of rows that a
 * sum excludes, then their indices. The float64 products are then rounded to one grid per block, of
 * at most 2^bits steps, summed exactly, and rounded to float32.
 *
 * scratch: tb_mixed_scratch bytes. */
EXPORT void tb_mixed(int32_t level, const float *const *rows, int32_t n, int64_t d,
                     const double *weights, const int32_t *absent, int32_t m, int64_t width,
                     int32_t bits, int64_t stride, void *scratch, float *out) {
    RUN(level, mixed, rows, n, 0, d, weights, absent, m, width, bits, scratch, stride, out);
}

/* tb_mixed fused with an exact tb_ranks of its output. */
EXPORT void tb_mixed_ranks(int32_t level, const float *const *rows, int32_t n, int64_t d,
                           const double *weights, const int32_t *absent, int32_t m, int64_t width,
                           int32_t bits, const int32_t *pairs, int32_t comparators, int32_t first,
                           int32_t last, int32_t nearest, void *scratch, float *out) {
    RUN(level, mixed_ranks, rows, n, d, weights, absent, m, width, bits, pairs, comparators, first,
        last, nearest, scratch, out);
}

/* Scratch bytes for tb_mixed and tb_mixed_ranks. */
EXPORT int64_t tb_mixed_scratch(int32_t n, int32_t m, int64_t width) {
    return 64 * 4 + (n + m) * 8 + m * width * 4 + (int64_t)(n + m + 2) * COLUMNS * 8;
}

/* Scratch bytes for tb_gram_fast and tb_gram_exact at any SIMD level: a row of the tile, of the
 * ranks and of the sums for each point, plus the centre and spare rows. */
EXPORT int64_t tb_gram_scratch(int32_t points) {
    int64_t padded = points + 4;
    return padded * (TILE_BYTES + COLUMNS * 4 + (padded / 2 + PARTNERS + 4) * 64) +
           BLOCK_COLUMNS * 4 + 4 * TILE_BYTES + 64;
}

/* Add the Gram matrix, centred on the median of three rows, to total (points x points). Products
 * are float32, and are summed in float32 lanes for SPAN columns at a time, then in float64.
 *
 * rows: the first n are the updates. NULL is the zero vector.
 * border: one or two references follow the updates, and only some entries are needed: the diagonal,
 *   the references' rows and columns, and each update's product with the previous one. */
EXPORT void tb_gram_fast(int32_t level, const float *const *rows, int32_t points, int32_t n,
                         int64_t d, int32_t border, void *scratch, double *total) {
    RUN(level, gram_fast, rows, points, n, d, border, scratch, total);
}

/* out (m x n) = left (m x k) * right (k x n). Bitwise identical to matmul_in_order. */
EXPORT void tb_product(int32_t level, const double *left, const double *right, int32_t m, int32_t k,
                       int32_t n, double *out) {
    RUN(level, product, left, right, m, k, n, out);
}

/* out (rows x outputs, with a row every stride values) = x (rows x inputs) times the transpose of a
 * bfloat16 weight (outputs x inputs). inputs is a multiple of LINE. */
EXPORT void tb_linear(int32_t level, const float *x, int64_t rows, const uint16_t *weight,
                      int64_t outputs, int64_t inputs, float *out, int64_t stride) {
    RUN(level, linear, x, rows, weight, outputs, inputs, out, stride);
}

/* For each n x n matrix, write its top eigenvalue and then the eigenvector. Bitwise identical to
 * spectrum.top_eigenpairs. scratch holds three matrices plus 64 bytes. */
EXPORT void tb_top_eigenpairs(int32_t level, const double *matrices, int32_t count, int32_t n,
                              int32_t squarings, int32_t refinements, void *scratch, double *out) {
    for (; count > 0; count--, matrices += (int64_t)n * n, out += n + 1)
        *out = RUN(level, top_eigenpair, matrices, n, squarings, refinements, scratch, out + 1);
}

/* The honest-th smallest of the first n diagonal entries of a Gram matrix. */
static double reach_of(const double *gram, int32_t points, int32_t n, int32_t honest) {
    double reach = 0.0;
    for (int32_t i = 0; i < n; i++) {
        int32_t below = 0, equal = 0;
        for (int32_t j = 0; j < n; j++) {
            below += gram[j * (points + 1)] < gram[i * (points + 1)];
            equal += gram[j * (points + 1)] == gram[i * (points + 1)];
        }
        if (below < honest && honest <= below + equal)
            reach = gram[i * (points + 1)];
    }
    return reach;
}

/* Whether the distances between consecutive rows prove that the centre is near.
 *
 * f rows appear in at most 2f consecutive pairs. If more pairs than that are about as far apart as
 * the rows are from the centre, then any n - f rows include one such pair. */
EXPORT int32_t tb_neighbours_apart(const double *gram, int32_t points, int32_t n, int32_t f,
                                   double least, double far) {
    double reach = reach_of(gram, points, n, n - f), total = 0.0;
    int32_t apart = 0;
    for (int64_t i = 0; i < points; i++) {
        const double *square = gram + i * (points + 1);
        total += *square;
        apart += i < n - 1 && (*square + square[points + 1] - 2 * square[1]) * far >= reach;
    }
    return total < LARGEST_SINGLE && reach > least && apart > 2 * f;
}

/* Whether a Gram matrix is finite and its centre is near enough, as in gram.is_centre_near. */
EXPORT int32_t tb_near_centre(const double *gram, int32_t points, int32_t n, int32_t honest,
                              double least, double far) {
    double reach = reach_of(gram, points, n, honest);
    int64_t close = 0, enough = (int64_t)honest * (honest - 1) / 2;
    for (int64_t i = 0; i < (int64_t)points * points; i++)
        if (!(gram[i] - gram[i] == 0.0))
            return 0;
    for (int32_t i = 1; i < n; i++)
        for (int32_t j = 0; j < i; j++) {
            double both = gram[i * points + j] + gram[j * points + i];
            double distance = gram[i * (points + 1)] + gram[j * (points + 1)] - both;
            close += (distance > 0.0 ? distance : 0.0) * far < reach;
        }
    return reach > least && close < (enough > 1 ? enough : 1);
}

/* Add the exact Gram matrix of the quantised points to total (points x points), in blocks of width
 * columns (a multiple of 8, at most 4096). Bitwise identical to add_gram_ centred on median_of.
 *
 * apart: write each block to its own total.
 * border: as in tb_gram_fast, but without the products of consecutive updates.
 *
 * Returns 0, leaving total invalid, if a value is NaN or at least LARGEST_SINGLE. */
EXPORT int32_t tb_gram_exact(int32_t level, const float *const *rows, int32_t points, int32_t n,
                             int64_t d, int64_t width, const int32_t *pairs, int32_t comparators,
                             int32_t border, int32_t apart, void *scratch, double *total) {
    return RUN(level, gram_exact, rows, points, n, d, width, pairs, comparators, border, apart,
               scratch, total);
}

/* out = before * decay + update in float32. Returns whether all of it is finite. */
EXPORT int32_t tb_decayed_sum(int32_t level, const float *before, double decay, const float *update,
                              int64_t d, float *out) {
    return RUN(level, decayed_sum, before, (float)decay, update, d, out);
}

/* Write the ascending flat indices of the k largest magnitudes in each of n contiguous rows, and
 * return their number. Ties go to the lower index. Identical to sparseloco.top_k.
 *
 * values: the bit patterns of finite floats.
 * least: the bit pattern of the smallest magnitude to select.
 * scratch: 9 * width + 128 bytes.
 * out: room for n * k + 1 indices. */
EXPORT int64_t tb_top_k(int32_t level, const int32_t *values, int64_t n, int32_t width, int32_t k,
                        int32_t least, void *scratch, int64_t *out) {
    return RUN(level, top_k, values, n, width, k, least, scratch, out);
}

/* Look up n bytes in a table, like bytes.translate, which holds the GIL and is slower. */
EXPORT void tb_translate(const uint8_t *from, int64_t n, const uint8_t *table,
                         uint8_t *restrict out) {
    UNROLLED for (int64_t i = 0; i < n; i++)
        out[i] = table[from[i]];
}

/* Write one index in each of n stripes of a mask, as MaskCodec does without kernels. */
EXPORT void tb_stripe_indices(const uint8_t *stream, int64_t n, const uint8_t *offsets,
                              int64_t width, int64_t *restrict out) {
    for (int64_t stripe = 0; stripe < n; stripe++)
        out[stripe] = stripe * width + offsets[stream[stripe]];
}

/* Write the columns start..stop of some payloads as contiguous rows, hidden ones included.
 * Bitwise identical to Levels.values. */
EXPORT void tb_decode(int32_t level, const Payloads *payloads, int64_t first_row, int64_t rows,
                      int64_t start, int64_t stop, float *out) {
    RUN(level, decode, payloads, first_row, rows, start, stop, out);
}

/* Count the set bits between consecutive edges, which are at most GROUP apart. */
EXPORT void tb_count_per_group(int32_t level, const uint8_t *packed, const int64_t *edges,
                               int64_t groups, int64_t *counts) {
    RUN(level, count_per_group, packed, edges, groups, counts);
}

/* Scratch bytes for tb_weighted_bits and tb_gram_bits. */
EXPORT int64_t tb_bits_scratch(int64_t n) {
    return 64 + (n + 2) * (sizeof(Bits) + (n + 3) * sizeof(double));
}

/* An exact tb_weighted of the columns start..stop of all payloads. */
EXPORT void tb_weighted_bits(int32_t level, const Payloads *payloads, const double *weights,
                             int64_t start, int64_t stop, void *scratch, float *out) {
    RUN(level, weighted_bits, payloads, weights, start, stop, scratch, out);
}

/* Write the Gram matrix of the payloads and the zero vector for each block of width <= 4096 columns.
 * Bitwise identical to tb_gram_exact if is_centred, and otherwise to sums.gram.
 *
 * Returns 0, leaving out invalid, if some block needs that general kernel. */
EXPORT int32_t tb_gram_bits(int32_t level, const Payloads *payloads, int64_t start, int64_t stop,
                            int64_t width, int32_t is_centred, void *scratch, double *out) {
    return RUN(level, gram_bits, payloads, start, stop, width, is_centred, scratch, out);
}

/* For each of n contiguous rows of d values, write the sums of squares of consecutive runs, which
 * have `counts` values. Each sum is added in order, and four rows' additions overlap. */
EXPORT void tb_run_squares(const float *block, int64_t n, int64_t d, const int64_t *counts,
                           int64_t runs, double *out) {
    for (int64_t row = 0; row < n; row += 4)
        for (int64_t run = 0, at = 0; run < runs; run++) {
            double sums[4] = {0.0};
            for (const int64_t end = at + counts[run]; at < end; at++)
                UNROLLED for (int32_t k = 0; k < 4; k++) {
                    const double value = block[AT_MOST(row + k, n - 1) * d + at];
                    sums[k] += value * value;
                }
            for (int32_t k = 0; k < AT_MOST(4, n - row); k++)
                out[(row + k) * runs + run] = sums[k];
        }
}

/* Write the mean of such rows, each times its factor (n x runs) for each run, added in order. */
EXPORT void tb_run_mean(int32_t level, const float *block, int64_t n, int64_t d,
                        const int64_t *counts, int64_t runs, const double *factors, float *out) {
    RUN(level, run_mean, block, n, d, counts, runs, factors, out);
}

/* Scratch bytes for the three kernels of the outer step. */
EXPORT int64_t tb_step_scratch(void) { return 64 + sizeof(StepScratch); }

/* Step a span of a tensor without orthogonalizing it. Bitwise identical to adaptive_step. The four
 * vectors hold only that span. */
EXPORT void tb_step_span(int32_t level, const TensorStep *step, int64_t start, int64_t length,
                         void *scratch, const float *weights, const float *momentum,
                         float *next_weights, float *next_momentum) {
    RUN(level, step_span, step, start, length, scratch, weights, momentum, next_weights,
        next_momentum);
}

/* Find what orthogonalizes the blocks first..last of a tall matrix.
 *
 * mixings: 64 x 64 values for each block of the matrix, aligned to 64 bytes. Their order depends on
 *   the level.
 * span_grids: for each block, one value per 4096 lines. They are 0 for a block of zeros. */
EXPORT void tb_find_mixings(int32_t level, const TensorStep *step, int64_t first, int64_t last,
                            double *mixings, double *span_grids, void *scratch) {
    const int64_t spans = (step->stripes.rows + BLOCK_COLUMNS - 1) / BLOCK_COLUMNS;
    for (int64_t block = first; block < last; block++)
        RUN(level, block_mixing, step, block, scratch, mixings + block * BLOCK_SIDE * BLOCK_SIDE,
            span_grids + block * spans);
}

/* Like tb_step_span for the rows first..last, which are orthogonalized. They begin with a multiple
 * of 64. A tall matrix needs the results of tb_find_mixings, and a wide one room for one block's. */
EXPORT void tb_step_rows(int32_t level, const TensorStep *step, int64_t first, int64_t last,
                         double *mixings, double *span_grids, void *scratch, const float *weights,
                         const float *momentum, float *next_weights, float *next_momentum) {
    RUN(level, step_rows, step, first, last, mixings, span_grids, scratch, weights, momentum,
        next_weights, next_momentum);
}

/* Add a span of an update to the residual, and move the values that are sent into a scale code and
 * 32 bytes of signs per group. Unless `outer_quarters` is 0, a group also has 32 bytes of outer
 * bits. The span begins with a group. Bitwise identical to MaskCodec.encode.
 *
 * Returns 0, leaving all results invalid, if a value is NaN or Inf. */
EXPORT int32_t tb_encode_levels(int32_t level, const TensorUpdate *update, int64_t start,
                                int64_t stop, int32_t outer_quarters, uint16_t *codes,
                                uint8_t *negative, uint8_t *outer) {
    return RUN(level, encode_levels, update, start, stop, outer_quarters, codes, negative, outer);
}

/* Quantise blocks of COMPACT_WIDTH values. Bitwise identical to Int8Blocks.codes. */
EXPORT void tb_quantise_blocks(int32_t level, const float *values, int64_t blocks, uint8_t *scales,
                               int8_t *codes) {
    RUN(level, quantise_blocks, values, blocks, scales, codes);
}

/* Write `count` values of such blocks, after skipping some of the first. A block with the scale 0
 * has no codes. */
EXPORT void tb_expand_blocks(int32_t level, const uint8_t *scales, const int8_t *codes,
                             int64_t skipped, int64_t count, float *out) {
    RUN(level, expand_blocks, scales, codes, skipped, count, out);
}

/* In n contiguous rows of the d columns from `start` on, multiply every second run by zero, which
 * keeps the signs. The runs are separated by `count` ascending edges within those columns. */
EXPORT void tb_clear_runs(int32_t level, float *block, int64_t n, int64_t d, int64_t start,
                          const int64_t *edges, int64_t count, int32_t keeps_first) {
    RUN(level, clear_runs, block, n, d, start, edges, count, keeps_first);
}
