/* Aggregation of low-bit payloads on their bits. Included by body.h once per SIMD level.
 *
 * With f > 0, a group has the same scale s in every ordinary update. A value is then s or -s, the
 * median of a column is a majority of signs, and an inner product is a population count. */

/* Write a piece's values for one payload, hidden ones included, and up to 7 more. */
TARGET static inline void NAME(decode_piece)(const Payloads *payloads, int64_t row, float scale,
                                             const Piece *piece, float *restrict out) {
    Bits negative, outer, idle;
    const uint8_t *signs = (uint8_t *)&negative, *wide = (uint8_t *)&outer;
    const uint8_t *unused = (uint8_t *)&idle;
    read_bits(payloads->negative[row], piece, &negative);
    if (has_only_signs(payloads, row, piece)) {
        for (int32_t byte = 0; 8 * byte < piece->count; byte++)
            ((Eight *)out)[byte] = scale * SIGNS[signs[byte]];
        return;
    }
    read_bits(payloads->outer[row], piece, &outer);
    read_bits(payloads->idle[row], piece, &idle);
    for (int32_t byte = 0; 8 * byte < piece->count; byte++) {
        const Eight levels = SIGNS[signs[byte]] * MAGNITUDES[wide[byte]] * USED[unused[byte]];
        ((Eight *)out)[byte] = scale * (levels + 0.0f); /* adding zero turns -0 into +0 */
    }
}

TARGET static void NAME(decode)(const Payloads *payloads, int64_t first_row, int64_t rows,
                                int64_t start, int64_t stop, float *out) {
    const int64_t *edges = payloads->edges, columns = edges[payloads->groups];
    float last[GROUP];
    Piece piece;
    for (int64_t at = start, group = group_of(payloads, at); at < stop; at = edges[++group]) {
        cut_piece(at, AT_MOST(edges[group + 1], stop) - at, columns, NULL, &piece);
        for (int64_t row = first_row; row < first_row + rows; row++) {
            float *to = out + (row - first_row) * (stop - start) + (at - start);
            const float scale = payloads->scales[group * payloads->n + row];
            NAME(decode_piece)(payloads, row, scale, &piece, piece.count % 8 ? last : to);
            if (piece.count % 8)
                __builtin_memcpy(to, last, piece.count * sizeof *to);
        }
    }
}

TARGET static void NAME(count_per_group)(const uint8_t *packed, const int64_t *edges,
                                         int64_t groups, int64_t *counts) {
    for (int64_t group = 0; group < groups; group++) {
        Piece piece;
        Bits bits;
        cut_piece(edges[group], edges[group + 1] - edges[group], edges[groups], NULL, &piece);
        read_bits(packed, &piece, &bits);
        counts[group] = count_bits(&bits);
    }
}

/* sums = the signs of some rows times their terms, added in order. Each product is exact. */
TARGET CONTRACTED static void NAME(add_signs)(const Bits *rows, const double *terms, int64_t count,
                                              double *sums) {
    CONTRACT
    enum { BYTES = DOUBLES, PER_BYTE = 8 / DOUBLES }; /* of a row, for eight vectors of sums */
    for (int32_t byte = 0; byte < GROUP / 8; byte += BYTES) {
        VD own[8] = {{0.0}};
        for (int64_t row = 0; row < count; row++)
            UNROLLED for (int32_t k = 0; k < 8; k++) {
                const uint8_t signs = ((const uint8_t *)(rows + row))[byte + k / PER_BYTE];
                own[k] += terms[row] * ((const VD *)WIDE_SIGNS[signs])[k % PER_BYTE];
            }
        UNROLLED for (int32_t k = 0; k < 8; k++)
            ((VW *)(sums + 8 * byte))[k] = own[k];
    }
}

/* The same sums for a piece with outer or idle values. */
TARGET static void NAME(add_decoded)(const Payloads *payloads, const double *weights,
                                     const float *scales, const Piece *piece,
                                     double *restrict sums) {
    float values[GROUP];
    __builtin_memset(sums, 0, GROUP * sizeof *sums);
    for (int64_t row = 0; row < payloads->n; row++) {
        if (weights[row] == 0.0)
            continue;
        NAME(decode_piece)(payloads, row, scales[row], piece, values);
        for (int32_t i = 0; i < piece->count; i++)
            sums[i] += values[i] * weights[row];
    }
}

TARGET static void NAME(weighted_bits)(const Payloads *payloads, const double *weights,
                                       int64_t start, int64_t stop, void *scratch, float *out) {
    const int64_t *edges = payloads->edges, n = payloads->n;
    Bits *rows = (Bits *)aligned(scratch);
    double *terms = (double *)(rows + n), sums[GROUP];
    Piece piece;
    for (int64_t at = start, group = group_of(payloads, at); at < stop; at = edges[++group]) {
        const float *scales = payloads->scales + group * n;
        int64_t used = 0, is_plain = 1;
        cut_piece(at, AT_MOST(edges[group + 1], stop) - at, edges[payloads->groups],
                  payloads->hidden, &piece);
        for (int64_t row = 0; row < n; row++)
            if (weights[row] != 0.0) {
                READ_AHEAD((uintptr_t)payloads->negative[row] + at / 8, 2 * LINE);
                is_plain &= has_only_signs(payloads, row, &piece);
                read_bits(payloads->negative[row], &piece, rows + used);
                terms[used++] = scales[row] * weights[row];
            }
        if (is_plain)
            NAME(add_signs)(rows, terms, used, sums);
        else
            NAME(add_decoded)(payloads, weights, scales, &piece, sums);
        for (int32_t i = 0, hides = count_bits(&piece.visible) < piece.count;
             hides && i < piece.count; i++)
            sums[i] = piece.visible[i / 64] >> i % 64 & 1 ? sums[i] : 0.0;
        for (int32_t i = 0; i < piece.count; i++)
            out[at - start + i] = (float)sums[i];
    }
}

/* Append the signs of the lower and of the upper median to n rows. */
TARGET static inline void NAME(append_medians)(Bits *rows, int64_t n) {
    /* Each column has a binary counter of negative values, with one bit in each plane. It starts so
     * that its top bit turns on with a majority. The other bits are then all set just before. */
    const int32_t top = 64 - __builtin_clzll(n);
    const Bits zeros = {0};
    Bits planes[64], is_tie = n % 2 ? zeros : ~zeros;
    for (int32_t plane = 0; plane <= top; plane++)
        planes[plane] = ((1ll << top) - 1 - n / 2) >> plane & 1 ? ~zeros : zeros;
    for (int64_t row = 0; row < n; row++) {
        Bits carry = rows[row];
        for (int32_t plane = 0; plane <= top; plane++) {
            planes[plane] ^= carry;
            carry &= ~planes[plane];
        }
    }
    for (int32_t plane = 0; plane < top; plane++)
        is_tie &= planes[plane];
    rows[n] = planes[top] | is_tie, rows[n + 1] = planes[top];
}

/* Add the inner products of rows of signs, times a factor, to a lower triangle. */
TARGET static void NAME(add_sign_products)(const uint64_t *rows, int64_t n, int32_t columns,
                                           double factor, double *restrict products) {
    int32_t differing[COLUMNS];
    for (int64_t i = 0; i < n; i++)
        for (int64_t first = 0, count; first <= i; first += count, products += count) {
            const uint64_t *own = rows + i * WORDS, *other = rows + first * WORDS;
            count = AT_MOST(COLUMNS, i + 1 - first);
            for (int32_t j = 0; j < count; j++, other += WORDS) {
                differing[j] = 0;
                UNROLLED for (int32_t word = 0; word < WORDS; word++)
                    differing[j] += __builtin_popcountll(own[word] ^ other[word]);
            }
            for (int32_t j = 0; j < count; j++)
                products[j] += factor * (columns - 2 * differing[j]);
        }
}

/* Write the lower triangle of the products of the n updates and their two medians in one block.
 * Return 0 unless the updates have equal scales, which rounding to the block's grid would keep. */
TARGET static int32_t NAME(sign_products)(const Payloads *payloads, int64_t start, int64_t stop,
                                          Bits *rows, double *restrict products) {
    const int64_t *edges = payloads->edges, n = payloads->n;
    int32_t lowest = 255, highest = 0;
    Piece piece;
    __builtin_memset(products, 0, (n + 2) * (n + 3) / 2 * sizeof *products);
    for (int64_t at = start, group = group_of(payloads, at); at < stop; at = edges[++group]) {
        const float *scales = payloads->scales + group * n;
        cut_piece(at, AT_MOST(edges[group + 1], stop) - at, edges[payloads->groups],
                  payloads->hidden, &piece);
        const int32_t visible = count_bits(&piece.visible);
        int32_t bits;
        __builtin_memcpy(&bits, scales, sizeof bits);
        if (!visible)
            continue;
        for (int64_t row = 0; row < n; row++) {
            if (scales[row] != *scales || !has_only_signs(payloads, row, &piece))
                return 0;
            READ_AHEAD((uintptr_t)payloads->negative[row] + at / 8, 2 * LINE);
            read_bits(payloads->negative[row], &piece, rows + row);
        }
        if (bits & 0xffff) /* more than the 8 significant bits of a bfloat16 */
            return 0;
        if (!bits)
            continue;
        lowest = AT_MOST(lowest, bits >> MANTISSA_BITS);
        highest = bits >> MANTISSA_BITS > highest ? bits >> MANTISSA_BITS : highest;
        NAME(append_medians)(rows, n);
        const double square = (double)*scales * *scales;
        NAME(add_sign_products)((const uint64_t *)rows, n + 2, visible, square, products);
    }
    /* A centred value is up to twice the largest scale, which leaves 19 of the grid's 20 bits. The
     * smallest scale needs 8. Outside the other two limits, the general kernel has special cases. */
    return highest - lowest <= QUANTISED_BITS - 1 - 8 && lowest >= 32 && highest <= 220;
}

TARGET static int32_t NAME(gram_bits)(const Payloads *payloads, int64_t start, int64_t stop,
                                      int64_t width, int32_t is_centred, void *scratch,
                                      double *out) {
    const int64_t n = payloads->n, size = n + 1;
    Bits *rows = (Bits *)aligned(scratch);
    double *with_centre = (double *)(rows + n + 2), *products = with_centre + size;
    const double *lower = products + n * (n + 1) / 2, *upper = lower + size;
    for (int64_t at = start; at < stop; at += width, out += size * size) {
        if (!NAME(sign_products)(payloads, at, AT_MOST(at + width, stop), rows, products))
            return 0;
        /* The centre is the mean of the two medians, which have the same norm. */
        const double centre = is_centred ? (lower[n] + upper[n]) / 2 : 0.0;
        for (int64_t i = 0; i < size; i++)
            with_centre[i] = is_centred && i < n ? (lower[i] + upper[i]) / 2 : 0.0;
        for (int64_t i = 0; i < size; i++)
            for (int64_t j = 0; j <= i; j++) {
                const double plain = i < n ? products[i * (i + 1) / 2 + j] : 0.0;
                out[j * size + i] = out[i * size + j] =
                    (plain - with_centre[i]) - (with_centre[j] - centre);
            }
    }
    return 1;
}
