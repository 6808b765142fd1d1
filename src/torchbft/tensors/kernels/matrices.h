/* Kernels for small float64 matrices, where NumPy's call overhead would dominate. Included by
 * body.h once per SIMD level. Every sum runs left to right, as in sum_in_order. */

/* out (m x n) = left (m x k) * right (k x n), in blocks of four rows by two vectors. A block at an
 * edge overlaps the previous one and rewrites the same values. If upper is set, entries below the
 * diagonal may be skipped. */
TARGET static void NAME(multiply)(const double *left, const double *right, int64_t m, int64_t k,
                                  int64_t n, int32_t upper, double *restrict out) {
    for (int64_t i = 0; n < DOUBLES && i < m; i++)
        for (int64_t j = 0; j < n; j++) {
            double sum = 0.0;
            for (int64_t at = 0; at < k; at++)
                sum += left[i * k + at] * right[at * n + j];
            out[i * n + j] = sum;
        }
    for (int64_t j = 0; n >= DOUBLES && j < n; j += 2 * DOUBLES) {
        int64_t low = AT_MOST(j, n - DOUBLES), high = AT_MOST(j + DOUBLES, n - DOUBLES);
        for (int64_t i = 0; i < (upper ? high + DOUBLES : m); i += 4) {
            VD sums[4][2] = {{{0}}};
            for (int64_t at = 0; at < k; at++)
                UNROLLED for (int32_t row = 0; row < 4; row++) {
                    double by = left[AT_MOST(i + row, m - 1) * k + at];
                    sums[row][0] += by * *(const VW *)(right + at * n + low);
                    sums[row][1] += by * *(const VW *)(right + at * n + high);
                }
            UNROLLED for (int32_t row = 0; row < 4; row++) {
                double *to = out + AT_MOST(i + row, m - 1) * n;
                *(VW *)(to + low) = sums[row][0], *(VW *)(to + high) = sums[row][1];
            }
        }
    }
}

TARGET static void NAME(product)(const double *left, const double *right, int64_t m, int64_t k,
                                 int64_t n, double *restrict out) {
    NAME(multiply)(left, right, m, k, n, 0, out);
}

/* The grid step that scaling.units returns for these values. */
TARGET static double NAME(unit)(const double *values, int64_t size, int32_t bits) {
    union {
        double real;
        int64_t bits;
    } value;
    int32_t field = 0;
    int64_t any = 0;
    for (int64_t i = 0; i < size; i++) {
        value.real = values[i];
        int32_t own = (int32_t)((uint64_t)value.bits >> 52) & 0x7ff;
        field = own > field ? own : field, any |= value.bits & INT64_MAX;
    }
    int64_t exponent = any ? field - 1022 : 0;
    value.bits = ((exponent > LEAST_EXPONENT ? exponent : LEAST_EXPONENT) - bits + 1023) << 52;
    return value.real;
}

TARGET static void NAME(of_length_one)(const double *from, int64_t n, double *to) {
    double square;
    NAME(product)(from, from, 1, n, 1, &square);
    double length = square > 0.0 ? __builtin_sqrt(square) : 1.0;
    for (int64_t i = 0; i < n; i++)
        to[i] = from[i] / length;
}

TARGET static double NAME(top_eigenpair)(const double *matrix, int64_t n, int32_t squarings,
                                         int32_t refinements, void *scratch, double *vector) {
    const double rounder = 0x1.8p52, unit = NAME(unit)(matrix, n * n, 0), inverse = 1.0 / unit;
    double *whole = (double *)aligned(scratch), *power = whole + n * n, *scaled = power + n * n;
    double *image = whole, value;
    for (int64_t i = 0; i < n * n; i++)
        power[i] = scaled[i] = matrix[i] * inverse;
    int32_t symmetric = 1; /* if so, every square is too: compute only half */
    for (int64_t i = 1; i < n; i++)
        for (int64_t j = 0; j < i; j++)
            symmetric &= matrix[i * n + j] == matrix[j * n + i];
    for (; squarings > 0; squarings--) {
        double scale = 1.0 / NAME(unit)(power, n * n, QUANTISED_BITS);
        for (int64_t i = 0; i < n * n; i++)
            whole[i] = (power[i] * scale + rounder) - rounder;
        NAME(multiply)(whole, whole, n, n, n, symmetric, power);
        for (int64_t i = 1; symmetric && i < n; i++)
            for (int64_t j = 0; j < i - i % (2 * DOUBLES); j++)
                power[i * n + j] = power[j * n + i];
    }
    int64_t best = 0;
    for (int64_t i = 1; i < n; i++)
        best = power[i * (n + 1)] > power[best * (n + 1)] ? i : best;
    for (int32_t step = 0; step <= refinements; step++) {
        NAME(of_length_one)(step ? image : power + best * n, n, vector);
        NAME(product)(scaled, vector, n, n, 1, image);
    }
    NAME(product)(image, vector, 1, n, 1, &value);
    return value * unit;
}
