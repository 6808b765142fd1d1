/* Replaces the compiler's header, so that the kernels of every SIMD level run on any x86-64 CPU.
 * This tests their lanes, tiles and scratch memory, but not the compiler's instruction selection. */
#define target(features) unused
#define __builtin_cpu_supports(feature) 1

#define BY_LANES(name, result, operands, value)                                                    \
    static __attribute__((noinline, unused)) result name operands {                                \
        result found = {0};                                                                        \
        for (size_t i = 0; i < sizeof found / sizeof found[0]; i++)                                \
            found[i] = value;                                                                      \
        return found;                                                                              \
    }
#define INTRINSICS(mm, bytes)                                                                      \
    typedef float mm##_f __attribute__((vector_size(bytes)));                                      \
    typedef float mm##_h __attribute__((vector_size(bytes / 2)));                                  \
    typedef double mm##_d __attribute__((vector_size(bytes)));                                     \
    BY_LANES(mm##_min_ps, mm##_f, (mm##_f a, mm##_f b), a[i] < b[i] ? a[i] : b[i])                 \
    BY_LANES(mm##_max_ps, mm##_f, (mm##_f a, mm##_f b), a[i] > b[i] ? a[i] : b[i])                 \
    BY_LANES(mm##_cvtps_pd, mm##_d, (mm##_h a), a[i])

INTRINSICS(_mm, 16)
INTRINSICS(_mm256, 32)
INTRINSICS(_mm512, 64)

typedef uint16_t __m128i __attribute__((vector_size(16)));
typedef uint32_t __m256i __attribute__((vector_size(32)));
BY_LANES(_mm256_cvtepu16_epi32, __m256i, (__m128i a), a[i])
