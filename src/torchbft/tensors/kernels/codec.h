/* Kernels for encoding updates. Included by body.h once per SIMD level, where the compiler
 * vectorises their loops. Magnitudes are compared as bit patterns, which have the same order. */

TARGET static int32_t NAME(decayed_sum)(const float *before, float decay, const float *update,
                                        int64_t d, float *restrict out) {
    int32_t largest = 0;
    for (int64_t i = 0; i < d; i++) {
        union {
            float value;
            int32_t bits;
        } sum = {before[i] * decay + update[i]};
        int32_t magnitude = sum.bits & INT32_MAX;
        out[i] = sum.value;
        largest = magnitude > largest ? magnitude : largest;
    }
    return largest < 0x7F800000;
}

TARGET static inline int32_t NAME(count_from)(const int32_t *keys, int32_t n, int32_t least) {
    int32_t count = 0;
    for (int32_t i = 0; i < n; i++)
        count += keys[i] >= least;
    return count;
}

/* The k-th largest of n keys, without its bits below low_bit; 0 if n < k. Bisection needs no
 * unpredictable branch. */
TARGET static int32_t NAME(kth_largest)(const int32_t *keys, int32_t n, int32_t k,
                                        int32_t low_bit) {
    int32_t found = 0;
    for (int32_t bit = 30; bit >= low_bit; bit--)
        found |= (NAME(count_from)(keys, n, found | 1 << bit) >= k) << bit;
    return found;
}

/* A lower bound on a row's k-th largest magnitude: that among the maxima of about 4k lanes. */
TARGET static int32_t NAME(lower_bound)(const int32_t *row, int32_t width, int32_t k,
                                        int32_t *restrict maxima) {
    int32_t folds = width >= 4 * k ? width / (4 * k) : 1, lanes = width / folds;
    for (int32_t i = 0; i < lanes; i++)
        maxima[i] = 0;
    for (int32_t fold = 0; fold < folds; fold++)
        for (int32_t i = 0; i < lanes; i++) {
            int32_t magnitude = row[fold * lanes + i] & INT32_MAX;
            maxima[i] = magnitude > maxima[i] ? magnitude : maxima[i];
        }
    return NAME(kth_largest)(maxima, lanes, k, 17);
}

TARGET static int64_t NAME(top_k)(const int32_t *values, int64_t n, int32_t width, int32_t k,
                                  int32_t least, void *scratch, int64_t *restrict out) {
    int32_t *restrict keys = (int32_t *)aligned(scratch), *restrict columns = keys + width;
    uint8_t *restrict flags = (uint8_t *)(columns + width);
    int64_t total = 0;
    for (int32_t i = 0; i < 64; i++)
        flags[width + i] = 0;
    for (const int32_t *row = values; row < values + n * width; row += width) {
        int32_t bound = NAME(lower_bound)(row, width, k, keys), candidates = 0;
        bound = bound > least ? bound : least;
        for (int32_t i = 0; i < width; i++)
            flags[i] = (row[i] & INT32_MAX) >= bound;
        for (int32_t at = 0; at < width; at += 64) {
            uint64_t set = 0, word;
            for (int32_t i = 0; i < 8; i++) { /* the product packs eight little-endian flags */
                __builtin_memcpy(&word, flags + at + 8 * i, 8);
                set |= (word * 0x0102040810204080u >> 56) << 8 * i;
            }
            for (; set; set &= set - 1)
                columns[candidates++] = at + __builtin_ctzll(set);
        }
        for (int32_t i = 0; i < candidates; i++)
            keys[i] = row[columns[i]] & INT32_MAX;
        int32_t cut = NAME(kth_largest)(keys, candidates, k, 0);
        int32_t ties = k - NAME(count_from)(keys, candidates, cut + 1);
        for (int32_t i = 0; i < candidates; i++) {
            int32_t is_tie = (keys[i] == cut) & (ties > 0);
            out[total] = row - values + columns[i];
            total += (keys[i] > cut) | is_tie;
            ties -= is_tie;
        }
    }
    return total;
}

TARGET static inline float NAME(from_exponent_field)(uint32_t field) {
    const union {
        uint32_t bits;
        float real;
    } value = {field << MANTISSA_BITS};
    return value.real;
}

TARGET static void NAME(quantise_blocks)(const float *restrict values, int64_t blocks,
                                         uint8_t *restrict scales, int8_t *restrict codes) {
    const float rounder = 0x1.8p23f;
    for (int64_t k = 0; k < blocks; k++, values += COMPACT_WIDTH, codes += COMPACT_WIDTH) {
        int32_t largest = 0, bits;
        for (int32_t i = 0; i < COMPACT_WIDTH; i++) {
            __builtin_memcpy(&bits, values + i, sizeof bits);
            largest = (bits & INT32_MAX) > largest ? bits & INT32_MAX : largest;
        }
        /* Int8Blocks explains these numbers. */
        const int32_t scale = (largest >> MANTISSA_BITS) - 7 + ((largest & 0x7FFFFF) > 0x7E0000);
        if (scale > 247) {
            scales[k] = 255;
            __builtin_memset(codes, 0, COMPACT_WIDTH);
            continue;
        }
        scales[k] = scale < 0 ? 0 : scale;
        const float inverse = NAME(from_exponent_field)(253 - scales[k]);
        for (int32_t i = 0; i < COMPACT_WIDTH; i++)
            codes[i] = (int32_t)((values[i] * inverse + rounder) - rounder);
    }
}

TARGET static void NAME(expand_blocks)(const uint8_t *scales, const int8_t *restrict codes,
                                       int64_t skipped, int64_t count, float *restrict out) {
    for (; count > 0; scales++, skipped = 0) {
        const int64_t length = AT_MOST(COMPACT_WIDTH - skipped, count);
        if (*scales) {
            const float step = NAME(from_exponent_field)(*scales + 1);
            if (length == COMPACT_WIDTH) /* the usual case, which the compiler unrolls */
                for (int32_t i = 0; i < COMPACT_WIDTH; i++)
                    out[i] = codes[i] * step;
            else
                for (int64_t i = 0; i < length; i++)
                    out[i] = codes[skipped + i] * step;
            codes += COMPACT_WIDTH;
        } else {
            __builtin_memset(out, 0, length * sizeof *out);
        }
        out += length;
        count -= length;
    }
}

TARGET static void NAME(clear_runs)(float *block, int64_t n, int64_t d, int64_t start,
                                    const int64_t *edges, int64_t count, int32_t keeps_first) {
    for (int64_t row = 0; row < n; row++, block += d)
        for (int64_t run = keeps_first; run <= count; run += 2) {
            const int64_t stop = run < count ? edges[run] - start : d;
            for (int64_t i = run ? edges[run - 1] - start : 0; i < stop; i++)
                block[i] *= 0.0f;
        }
}
