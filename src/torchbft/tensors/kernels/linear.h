/* A linear layer with bfloat16 weights and float32 arithmetic. Included by body.h once per SIMD
 * level. With few rows, reading the weights takes most of the time, so widening them in registers
 * halves it. The results are accurate to rounding, and a row's do not depend on the other rows. */

typedef uint16_t NAME(shorts) __attribute__((vector_size(VECTOR_BYTES / 2), aligned(2), may_alias));
typedef uint32_t NAME(words) __attribute__((vector_size(VECTOR_BYTES)));

TARGET static inline VF NAME(from_bfloat16)(const uint16_t *values) {
#if defined(TB_X86) && VECTOR_BYTES == 32 /* GCC would compile the generic form to two halves */
    return (VF)((NAME(words))_mm256_cvtepu16_epi32((__m128i) * (const NAME(shorts) *)values) << 16);
#else
    return (VF)(__builtin_convertvector(*(const NAME(shorts) *)values, NAME(words)) << 16);
#endif
}

/* Up to four outputs of count <= 3 rows. A missing output repeats the last one. */
[[gnu::always_inline]] TARGET CONTRACTED static inline void
NAME(linear_block)(const float *x, int32_t count, const uint16_t *weight, int64_t left,
                   int64_t inputs, float *out, int64_t stride) {
    CONTRACT
    VF sums[3][4] = {};
    for (int64_t at = 0; at < inputs; at += SINGLES)
        UNROLLED for (int32_t output = 0; output < 4; output++) {
            const uint16_t *place = weight + AT_MOST(output, left - 1) * inputs + at;
            READ_AHEAD(place, 2 * inputs);
            VF by = NAME(from_bfloat16)(place);
            UNROLLED for (int32_t row = 0; row < count; row++)
                sums[row][output] += by * *(const VU *)(x + row * inputs + at);
        }
    UNROLLED for (int32_t row = 0; row < count; row++)
        UNROLLED for (int32_t output = 0; output < 4; output++) {
            float total = 0.0f;
            UNROLLED for (int32_t lane = 0; lane < SINGLES; lane++)
                total += sums[row][output][lane];
            out[row * stride + AT_MOST(output, left - 1)] = total;
        }
}

TARGET CONTRACTED static void NAME(linear)(const float *x, int64_t rows, const uint16_t *weight,
                                           int64_t outputs, int64_t inputs, float *out,
                                           int64_t stride) {
    for (int64_t output = 0; output < outputs; output += 4)
        for (int64_t row = 0; row < rows; row += 3) {
            const float *from = x + row * inputs;
            const uint16_t *by = weight + output * inputs;
            float *to = out + row * stride + output;
            if (rows - row == 1)
                NAME(linear_block)(from, 1, by, outputs - output, inputs, to, stride);
            else if (rows - row == 2)
                NAME(linear_block)(from, 2, by, outputs - output, inputs, to, stride);
            else
                NAME(linear_block)(from, 3, by, outputs - output, inputs, to, stride);
        }
}
