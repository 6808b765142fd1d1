/* A member's side of a 1-bit mask round, in one pass over a tensor. Included by body.h once per
 * SIMD level. Magnitudes are compared as bit patterns, which have the same order. */

/* Write the decayed residual plus the update for a span. Return whether it is finite. */
TARGET static int32_t NAME(add_update)(const TensorUpdate *update, int64_t start, int64_t stop) {
    const float keep = update->keep, decay = update->decay;
    float totals[GROUP]; /* a local buffer shows the compiler that nothing overlaps */
    int32_t largest = 0, bits;
    for (int64_t at = start; at < stop; at += GROUP) {
        const int32_t count = AT_MOST(GROUP, stop - at);
        const float *agreed = update->agreed + at, *weights = update->weights + at;
        const float *shift = update->shift ? update->shift + at : ZEROS;
        const float *before = update->before ? update->before + at : ZEROS;
        for (int32_t i = 0; i < count; i++) {
            totals[i] = before[i] * decay + ((agreed[i] - shift[i] * keep) - weights[i]);
            __builtin_memcpy(&bits, totals + i, sizeof bits);
            largest = (bits & INT32_MAX) > largest ? bits & INT32_MAX : largest;
        }
        __builtin_memcpy(update->after + at, totals, count * sizeof *totals);
    }
    return largest < 0x7F800000;
}

/* The scale code of a group's finite values, of which `used` are not idle. See levels._fit. */
TARGET static inline uint16_t NAME(fit_scale)(const float *values, int32_t used) {
    union {
        float real;
        int32_t bits;
    } value, factor;
    int32_t largest = 0, steps = 0;
    for (int32_t i = 0; i < GROUP; i++) {
        value.real = values[i];
        largest = (value.bits & INT32_MAX) > largest ? value.bits & INT32_MAX : largest;
    }
    const int32_t field = largest >> MANTISSA_BITS;
    factor.bits = (largest >= SMALLEST_MAGNITUDE ? 269 - field : 127) << MANTISSA_BITS;
    for (int32_t i = 0; i < GROUP; i++)
        steps += (int32_t)(__builtin_fabsf(values[i]) * factor.real);
    value.real = (float)((double)steps / (used ? used : 1) / factor.real);
    return AT_MOST((value.bits + 0x8000) >> 16, LARGEST_SCALE);
}

TARGET static int32_t NAME(encode_signs)(const TensorUpdate *update, int64_t start, int64_t stop,
                                         uint16_t *codes, uint8_t *negative) {
    const Stripes *stripes = &update->stripes;
    for (int64_t at = start; at < stop; at += GROUP * stripes->parts) {
        const int32_t length = AT_MOST(GROUP * stripes->parts, stop - at);
        if (!NAME(add_update)(update, at, at + length))
            return 0;
        int64_t first;
        int32_t positions[GROUP + 2];
        const int32_t count = locate(stripes, at, length, &first, positions);
        if (!count)
            break;
        float values[GROUP] = {0.0f}, *totals = update->after + at;
        for (int32_t i = 0; i < count; i++)
            values[i] = totals[positions[i]];
        int32_t used = count;
        int64_t row = at / stripes->width;
        for (int32_t i = 0; update->idle_rows && i < count; i++) {
            while ((row + 1) * stripes->width <= at + positions[i])
                row++;
            if (update->idle_rows[row])
                values[i] = 0.0f, positions[i] = -1, used--;
        }
        union {
            uint32_t bits;
            float real;
        } scale = {(uint32_t)(*codes++ = NAME(fit_scale)(values, used)) << 16};
        uint8_t flags[GROUP];
        for (int32_t i = 0; i < GROUP; i++) { /* adding zero turns -0 into +0 */
            const float sent = __builtin_copysignf(scale.real, values[i] + 0.0f);
            flags[i] = sent < 0.0f;
            values[i] -= sent;
        }
        for (int32_t i = 0; i < count; i++)
            if (positions[i] >= 0)
                totals[positions[i]] = values[i];
        for (int32_t byte = 0; byte < GROUP / 8; byte++) {
            uint64_t word; /* the product packs eight little-endian flags */
            __builtin_memcpy(&word, flags + 8 * byte, sizeof word);
            *negative++ = word * 0x0102040810204080u >> 56;
        }
    }
    return 1;
}
