/* Gram matrices of centred points. Included by body.h once per SIMD level.
 *
 * A full matrix is computed in blocks of SIDE x SIDE points, from a tile that interleaves the
 * vectors of SIDE points. A border (see tb_gram_fast) is computed directly from the rows. Partial
 * sums stay in SIMD lanes: SIDE x SIDE vectors per block, or PARTNERS vectors per point of a
 * border. */

#define GRAM(kind, real, vector)                                                                   \
    /* Add the products of a tile, with `vectors` per point, to the blocks (a, b), b <= a. */      \
    TARGET CONTRACTED static void NAME(squares_##kind)(const vector *tile, int32_t sides,          \
                                                       int64_t vectors, vector *sums) {            \
        CONTRACT                                                                                   \
        for (int32_t a = 0; a < sides; a++)                                                        \
            for (int32_t b = 0; b <= a; b++, sums += SIDE * SIDE) {                                \
                const vector *x = tile + a * PANEL, *y = tile + b * PANEL;                         \
                vector s[SIDE][SIDE];                                                              \
                UNROLLED for (int32_t i = 0; i < SIDE * SIDE; i++)                                 \
                    s[i / SIDE][i % SIDE] = sums[i];                                               \
                _Pragma("GCC unroll 2") for (int64_t at = 0; at < vectors * SIDE; at += SIDE)      \
                    UNROLLED for (int32_t i = 0; i < SIDE * SIDE; i++)                             \
                        s[i / SIDE][i % SIDE] += x[at + i / SIDE] * y[at + i % SIDE];              \
                UNROLLED for (int32_t i = 0; i < SIDE * SIDE; i++)                                 \
                    sums[i] = s[i / SIDE][i % SIDE];                                               \
            }                                                                                      \
    }                                                                                              \
    /* Add the lanes to entry (i, j) of the lower triangle and its mirror, then clear them. */     \
    TARGET static inline void NAME(enter_##kind)(vector *lanes, int64_t i, int64_t j,              \
                                                 int32_t points, double *total) {                  \
        double sum = 0.0;                                                                          \
        for (size_t lane = 0; lane < VECTOR_BYTES / sizeof(real); lane++)                          \
            sum += (double)(*lanes)[lane];                                                         \
        *lanes = (vector){0};                                                                      \
        if (0 <= j && j <= i && i < points)                                                        \
            total[j * points + i] = total[i * points + j] += sum;                                  \
    }                                                                                              \
    TARGET static void NAME(flush_##kind)(vector *sums, int32_t points, int32_t n, int32_t border, \
                                          double *total) {                                         \
        for (int32_t i = 0; border && i < points; i++, sums += PARTNERS) {                         \
            NAME(enter_##kind)(sums + ITSELF, i, i, points, total);                                \
            NAME(enter_##kind)(sums + BEFORE, i, i < n ? i - 1 : -1, points, total);               \
            NAME(enter_##kind)(sums + FIRST, n, i < n ? i : -1, points, total);                    \
            NAME(enter_##kind)(sums + SECOND, n + 1, i <= n ? i : -1, points, total);              \
        }                                                                                          \
        for (int32_t a = 0; !border && a < points; a += SIDE)                                      \
            for (int32_t b = 0; b <= a; b += SIDE)                                                 \
                for (int32_t i = a; i < a + SIDE; i++)                                             \
                    for (int32_t j = b; j < b + SIDE; j++)                                         \
                        NAME(enter_##kind)(sums++, i, j, points, total);                           \
    }

/* The number of vectors in a panel of SIDE points, and the index of a point's first vector. */
#define PANEL ((int64_t)SIDE * TILE_BYTES / VECTOR_BYTES)
#define PLACE(point) ((point) / SIDE * PANEL + (point) % SIDE)
GRAM(f, float, VF)
GRAM(d, double, VD)

/* Zero the tile's last panel, which has padding, and the sums that follow. Return their end. */
TARGET static void *NAME(cleared)(void *tile, int64_t sides, int32_t border) {
    int64_t sums = border ? sides * SIDE * PARTNERS : sides * (sides + 1) / 2 * SIDE * SIDE;
    __builtin_memset((VF *)tile + (sides - 1) * PANEL, 0, (PANEL + sums) * sizeof(VF));
    return (VF *)tile + sides * PANEL + sums;
}

/* Add a point's products with its PARTNERS. The tile holds both references and the previous point,
 * and this point then replaces the one at index place. */
TARGET CONTRACTED static void NAME(border_f)(const VU *row, const VF *centre, int64_t vectors,
                                             VF *tile, int32_t place, VF *sums) {
    CONTRACT
    VF itself = {0}, before = {0}, first = {0}, second = {0};
    for (int64_t j = 0; j < vectors; j++, tile += SIDE) {
        VF x = row[j] - centre[j];
        READ_AHEAD(row + j, TILE_BYTES / 4);
        itself += x * x, first += x * tile[FIRST], second += x * tile[SECOND];
        before += x * tile[BEFORE];
        tile[place] = x;
    }
    sums[ITSELF] += itself, sums[BEFORE] += before, sums[FIRST] += first, sums[SECOND] += second;
}

TARGET static void NAME(gram_fast)(const float *const *rows, int32_t points, int32_t n, int64_t d,
                                   int32_t border, void *scratch, double *total) {
    enum { TILE = TILE_BYTES / 4 };
    int32_t sides = (points + SIDE - 1) / SIDE;
    VF *tile = (VF *)aligned(scratch), *sums = tile + sides * PANEL;
    VF *centre = NAME(cleared)(tile, sides, border);
    float *spare = (float *)centre + TILE;
    tile = border ? sums - PANEL : tile;
    for (int64_t at = 0; at < d; at += TILE) {
        int64_t count = d - at < TILE ? d - at : TILE, vectors = (count + SINGLES - 1) / SINGLES;
        const VU *a = (const VU *)NAME(padded)(rows[0], at, count, spare);
        const VU *b = (const VU *)NAME(padded)(rows[n / 2], at, count, spare + TILE);
        const VU *c = (const VU *)NAME(padded)(rows[n - 1], at, count, spare + 2 * TILE);
        for (int64_t j = 0; j < vectors; j++) {
            VF low = MINIMUM(a[j], b[j]), high = MAXIMUM(a[j], b[j]), least = MINIMUM(high, c[j]);
            centre[j] = MAXIMUM(low, least);
        }
        for (int32_t point = 0; !border && point < points; point++) {
            const VU *row = (const VU *)NAME(padded)(rows[point], at, count, spare);
            VF *to = tile + PLACE(point);
            for (int64_t j = 0; j < vectors; j++)
                to[j * SIDE] = row[j] - centre[j];
        }
        if (!border)
            NAME(squares_f)(tile, sides, vectors, sums);
        for (int32_t turn = 0; border && turn < points; turn++) { /* references first */
            int32_t point = turn < points - n ? points - 1 - turn : turn - (points - n);
            NAME(border_f)((const VU *)NAME(padded)(rows[point], at, count, spare), centre, vectors,
                           tile, point < n ? BEFORE : point - n, sums + point * PARTNERS);
        }
        if ((at + TILE) % SPAN == 0 || at + TILE >= d)
            NAME(flush_f)(sums, points, n, border, total);
    }
}

/* Write the coordinate-wise median of one block, and each point's largest |x - median| per lane to
 * peaks. NaN leaves a peak undefined, but is detected later in the point's squared norm. */
TARGET static void NAME(median)(const float *const *rows, int32_t points, int32_t n, int64_t at,
                                int64_t filled, const int32_t *pairs, int32_t comparators,
                                float *tile, VF *peaks, float *centre) {
    for (int32_t point = 0; point < points; point++)
        peaks[point] = (VF){0};
    for (int64_t from = 0; from < filled; from += COLUMNS, centre += COLUMNS) {
        int32_t count = filled - from < COLUMNS ? (int32_t)(filled - from) : COLUMNS;
        NAME(place)(rows, n, at + from, count, pairs, comparators, 1, tile);
        NAME(mean)(tile + (n - 1) / 2 * COLUMNS, n % 2 ? 1 : 2, 1, centre);
        for (int32_t point = 0; point < points; point++) {
            const VU *row = (const VU *)NAME(padded)(rows[point], at + from, count, tile);
            VF peak = peaks[point];
            for (int32_t j = 0; j < COLUMNS / SINGLES; j++) {
                VF magnitude = (VF)((VI)(row[j] - ((const VF *)centre)[j]) & INT32_MAX);
                peak = MAXIMUM(magnitude, peak);
            }
            peaks[point] = peak;
        }
    }
}

/* Return the rounding constant (1.5 * 2^23 steps) of a grid on which the largest peak is at most
 * 2^20 steps, or 0 if it is too large for float32. */
TARGET static float NAME(rounder)(VF peaks) {
    union {
        float real;
        int32_t bits;
    } value = {0.0f};
    for (int32_t lane = 0; lane < SINGLES; lane++)
        value.real = value.real > peaks[lane] ? value.real : peaks[lane];
    if (!(value.real < LARGEST_SINGLE))
        return 0.0f;
    int32_t field = value.bits >> MANTISSA_BITS;
    value.bits = ((field > 1 ? field : 1) + 1 + MANTISSA_BITS - QUANTISED_BITS) << MANTISSA_BITS;
    return value.real * 1.5f;
}

/* Round to the grid, and widen both halves to float64. */
TARGET static inline __attribute__((always_inline)) void NAME(quantised)(VF x, float grid, VD *low,
                                                                         VD *high) {
    union {
        VF whole;
        VH halves[2];
    } rounded = {(x + grid) - grid};
    *low = WIDENED(rounded.halves[0]), *high = WIDENED(rounded.halves[1]);
}

/* Add a quantised point's products with itself and with the one or two references in the tile. */
TARGET CONTRACTED static void NAME(border_d)(const VU *row, const VF *centre, float grid,
                                             int64_t vectors, const VD *tile, int32_t two,
                                             VD *sums) {
    CONTRACT
    VD itself[2] = {{0}}, first[2] = {{0}}, second[2] = {{0}}, x[2];
    for (int64_t j = 0; j < vectors; j++) {
        READ_AHEAD(row + j, TILE_BYTES / 8);
        NAME(quantised)(row[j] - centre[j], grid, x, x + 1);
        UNROLLED for (int32_t half = 0; half < 2; half++, tile += SIDE) {
            itself[half] += x[half] * x[half], first[half] += x[half] * tile[FIRST];
            if (two)
                second[half] += x[half] * tile[SECOND];
        }
    }
    sums[ITSELF] += itself[0] + itself[1];
    sums[FIRST] += first[0] + first[1], sums[SECOND] += second[0] + second[1];
}

TARGET static int32_t NAME(gram_exact)(const float *const *rows, int32_t points, int32_t n,
                                       int64_t d, int64_t width, const int32_t *pairs,
                                       int32_t comparators, int32_t border, int32_t apart,
                                       void *scratch, double *total) {
    enum { TILE = TILE_BYTES / 8 };
    int32_t sides = (points + SIDE - 1) / SIDE, tiled = border ? n : 0;
    VD *tile = (VD *)aligned(scratch), *sums = tile + sides * PANEL;
    VF *peaks = NAME(cleared)(tile, sides, border);
    float *medians = (float *)(peaks + points), *spare = medians + BLOCK_COLUMNS;
    float *ranked = spare + TILE, *grids = ranked + (int64_t)n * COLUMNS;
    tile = border ? sums - PANEL : tile;
    for (int64_t start = 0; start < d; start += width) {
        int64_t end = d - start < width ? d : start + width;
        NAME(median)(rows, points, n, start, end - start, pairs, comparators, ranked, peaks, medians);
        for (int32_t point = 0; point < points; point++)
            if ((grids[point] = NAME(rounder)(peaks[point])) == 0.0f)
                return 0;
        for (int64_t at = start; at < end; at += TILE) {
            int64_t count = end - at < TILE ? end - at : TILE;
            int64_t vectors = (count + SINGLES - 1) / SINGLES;
            const VF *centre = (const VF *)(medians + (at - start));
            for (int32_t point = tiled; point < points; point++) {
                const VU *row = (const VU *)NAME(padded)(rows[point], at, count, spare);
                VD *to = tile + PLACE(point - tiled);
                float grid = grids[point];
                for (int64_t j = 0; j < vectors; j++, to += 2 * SIDE)
                    NAME(quantised)(row[j] - centre[j], grid, to, to + SIDE);
            }
            if (!border)
                NAME(squares_d)(tile, sides, 2 * vectors, sums);
            for (int32_t point = 0; border && point < points; point++)
                NAME(border_d)((const VU *)NAME(padded)(rows[point], at, count, spare), centre,
                               grids[point], vectors, tile, points > n + 1, sums + point * PARTNERS);
        }
        NAME(flush_d)(sums, points, n, border, total);
        for (int64_t point = 0; point < points; point++)
            if (!(total[point * (points + 1)] >= 0.0))
                return 0;
        total += apart ? (int64_t)points * points : 0;
    }
    return 1;
}

#undef GRAM
#undef PANEL
#undef PLACE
