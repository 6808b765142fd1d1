/* Sort up to 32 rows in registers. Included by body.h once per SIMD level.
 *
 * The number of rows is a compile-time constant in each function, so the compiler removes the
 * comparators of missing rows and those that no requested rank depends on. */

#ifndef TB_NETWORK
#define TB_NETWORK

/* Batcher's odd-even merge sort, depth first so that each half is finished while it is in
 * registers. MERGE_k merges the two sorted halves of the k rows i, i + s, i + 2s, ... */
#define JOIN_1(i, s) EXCHANGE(i + s, i + 2 * s)
#define JOIN_3(i, s) JOIN_1(i, s) JOIN_1(i + 2 * s, s) JOIN_1(i + 4 * s, s)
#define JOIN_7(i, s) JOIN_3(i, s) JOIN_1(i + 6 * s, s) JOIN_3(i + 8 * s, s)
#define JOIN_15(i, s) JOIN_7(i, s) JOIN_1(i + 14 * s, s) JOIN_7(i + 16 * s, s)
#define MERGE_2(i, s) EXCHANGE(i, i + s)
#define MERGE_4(i, s) MERGE_2(i, 2 * s) MERGE_2(i + s, 2 * s) JOIN_1(i, s)
#define MERGE_8(i, s) MERGE_4(i, 2 * s) MERGE_4(i + s, 2 * s) JOIN_3(i, s)
#define MERGE_16(i, s) MERGE_8(i, 2 * s) MERGE_8(i + s, 2 * s) JOIN_7(i, s)
#define MERGE_32(i, s) MERGE_16(i, 2 * s) MERGE_16(i + s, 2 * s) JOIN_15(i, s)
#define SORT_2(i) LOAD(i) LOAD(i + 1) MERGE_2(i, 1)
#define SORT_4(i) SORT_2(i) if (i + 2 < n) { SORT_2(i + 2) MERGE_4(i, 1) }
#define SORT_8(i) SORT_4(i) if (i + 4 < n) { SORT_4(i + 4) MERGE_8(i, 1) }
#define SORT_16(i) SORT_8(i) if (i + 8 < n) { SORT_8(i + 8) MERGE_16(i, 1) }
#define SORT_32(i) SORT_16(i) if (i + 16 < n) { SORT_16(i + 16) MERGE_32(i, 1) }

#define ROWS(X)                                                                                    \
    X(0) X(1) X(2) X(3) X(4) X(5) X(6) X(7) X(8) X(9) X(10) X(11) X(12) X(13) X(14) X(15) X(16)    \
    X(17) X(18) X(19) X(20) X(21) X(22) X(23) X(24) X(25) X(26) X(27) X(28) X(29) X(30) X(31)

/* GCC tries to simplify each comparison through all earlier ones, which takes it minutes. */
#if defined(__clang__)
#define OPAQUE(value) (value)
#else
#define OPAQUE __builtin_assoc_barrier
#endif

#define LOAD(row)                                                                                  \
    if (row < n) {                                                                                 \
        x[row] = *(const VU *)(from[row] + at);                                                    \
        READ_AHEAD(from[row] + at, 2 * COLUMNS);                                                   \
    }
#define EXCHANGE(low, high)                                                                        \
    if (high < n) {                                                                                \
        least = OPAQUE(MINIMUM(x[low], x[high]));                                                  \
        x[high] = OPAQUE(MAXIMUM(x[low], x[high]));                                                \
        x[low] = least;                                                                            \
    }
#define STORE(row)                                                                                 \
    if (row < n && (!middle || row == (n - 1) / 2 || row == n / 2))                                \
        *(VF *)(tile + row * COLUMNS + at) = x[row];

/* For each number of rows, define one function that sorts them and one that finds the middle. */
#define SORTER(last)                                                                               \
    TARGET static void NAME(all_to_##last)(const float *const *from, float *tile) {                \
        NAME(sorted)(from, tile, last + 1, 0);                                                     \
    }                                                                                              \
    TARGET static void NAME(middle_to_##last)(const float *const *from, float *tile) {             \
        NAME(sorted)(from, tile, last + 1, 1);                                                     \
    }
#define SORTERS(last) {NAME(all_to_##last), NAME(middle_to_##last)},

#endif

/* Sort COLUMNS columns of n <= 32 rows into the tile, or store only the middle one or two ranks. */
TARGET static inline __attribute__((always_inline)) void
NAME(sorted)(const float *const *from, float *tile, const int32_t n, const int32_t middle) {
    for (int32_t at = 0; at < COLUMNS; at += VECTOR_BYTES / 4) {
        VF x[SORTED_ROWS], least;
        SORT_32(0)
        ROWS(STORE)
    }
}

ROWS(SORTER)

static void (*const NAME(sorters)[][2])(const float *const *, float *) = {ROWS(SORTERS)};

/* Find the middle ranks of two sorted runs without merging them (Batcher's bitonic split). Rank i
 * of one run is paired with rank half - 1 - i of the other. The smaller of each pair belongs to the
 * lower half, and the larger to the upper half. */
TARGET static void NAME(middle_of_two)(float *tile, int32_t m) {
    enum { ROW = COLUMNS / SINGLES };
    int32_t half = (m + 1) / 2, paired = m - SORTED_ROWS;
    for (VF *x = (VF *)tile; x < (VF *)tile + ROW; x += 4) {
        VF lower[4], upper[4]; /* start from the nearest unpaired values */
        UNROLLED for (int32_t k = 0; k < 4; k++) {
            lower[k] = (VF){0} - __builtin_inff(), upper[k] = -lower[k];
            if (half > paired)
                lower[k] = x[(half - paired - 1) * ROW + k];
            if (half < SORTED_ROWS)
                upper[k] = x[half * ROW + k];
        }
        for (int32_t i = 0; i < paired; i++)
            UNROLLED for (int32_t k = 0; k < 4; k++) {
                VF a = x[(half - 1 - i) * ROW + k], b = x[(SORTED_ROWS + i) * ROW + k];
                VF least = MINIMUM(a, b), most = MAXIMUM(a, b);
                lower[k] = MAXIMUM(lower[k], least), upper[k] = MINIMUM(upper[k], most);
            }
        UNROLLED for (int32_t k = 0; k < 4; k++)
            x[(half - 1) * ROW + k] = lower[k], x[half * ROW + k] = upper[k];
    }
}

/* Write the ranks of count <= COLUMNS columns of m rows to the tile, padded with zeros. For m >
 * SORTED_ROWS, only the ranks that the comparators produce are valid; with middle, only the middle
 * ranks. */
TARGET static void NAME(place)(const float *const *rows, int32_t m, int64_t at, int32_t count,
                               const int32_t *pairs, int32_t comparators, int32_t middle,
                               float *tile) {
    for (int32_t first = 0; first < m; first += SORTED_ROWS) {
        int32_t some = m - first < SORTED_ROWS ? m - first : SORTED_ROWS;
        float *to = tile + first * COLUMNS;
        const float *from[SORTED_ROWS];
        for (int32_t row = 0; row < some; row++)
            from[row] = NAME(padded)(rows[first + row], at, count, to + row * COLUMNS);
        NAME(sorters)[some - 1][middle && m <= SORTED_ROWS](from, to);
    }
    if (middle && m > SORTED_ROWS && m <= 2 * SORTED_ROWS)
        NAME(middle_of_two)(tile, m);
    else if (m > SORTED_ROWS)
        NAME(merge)(tile, pairs, comparators);
}
