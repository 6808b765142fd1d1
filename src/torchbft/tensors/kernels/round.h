/* The arguments of the kernels in step.h, bits.h and encode.h, and the parts of those kernels that
 * need no SIMD. The structs are mirrored in round.py. */

/* BLOCK_SIDE in step/orthogonalize.py. */
#define BLOCK_SIDE 64
/* Columns of a slab that are mixed before they are stepped: 64 such rows fit in the L2 cache. */
#define CHUNK 1024
/* GROUP in compression/levels.py, and the 64-bit words that hold a bit for each of its values. */
#define GROUP 256
#define WORDS (GROUP / 64)
/* WIDTH in compression/compact.py. */
#define COMPACT_WIDTH 128
/* SMALLEST_MAGNITUDE and _LARGEST_SCALE in compression/levels.py. */
#define SMALLEST_MAGNITUDE (27 << 23)
#define LARGEST_SCALE 0x7B80

/* The values of a tensor that are sent: one in each stripe of `parts`, at its offset. If offsets is
 * NULL, parts is 1. */
typedef struct {
    const uint8_t *offsets;
    int64_t count, parts, rows, width;
} Stripes;

/* Write the positions of the sent values in a span of a tensor, relative to its start, and return
 * how many there are. *first becomes the stripe of the first. positions needs 2 spare entries. */
static inline int32_t locate(const Stripes *stripes, int64_t start, int32_t length, int64_t *first,
                             int32_t *restrict positions) {
    const uint8_t *offsets = stripes->offsets;
    const uint32_t parts = stripes->parts;
    if (offsets == NULL) {
        for (int32_t i = 0; i < length; i++)
            positions[i] = i;
        *first = start;
        return length;
    }
    int64_t stripe = start / parts;
    int32_t base = stripe * parts - start;
    if (base && stripe < stripes->count && base + offsets[stripe] < 0)
        stripe++, base += parts;
    const int64_t begun = (length - base + parts - 1) / parts;
    const int32_t found = AT_MOST(begun, stripes->count - stripe);
    for (int32_t i = 0; i < found; i++)
        positions[i] = base + i * parts + offsets[stripe + i];
    *first = stripe;
    return found - (found && positions[found - 1] >= length);
}

/* The rounding constant of a float64 grid on which `largest` is at most 2^20 steps. */
static inline double rounder_of(double largest) {
    union {
        double real;
        int64_t bits;
    } value = {largest};
    int64_t field = value.bits >> 52;
    value.bits = ((field > LEAST_FIELD ? field : LEAST_FIELD) + 1 + 52 - QUANTISED_BITS) << 52;
    return value.real * 1.5;
}

/* The nonzero entries of a 64 x 64 matrix, row by row. The n-th entries of all rows are adjacent,
 * so that a sparse matrix occupies few cache lines. */
typedef struct {
    double values[BLOCK_SIDE][BLOCK_SIDE];
    uint16_t columns[BLOCK_SIDE][BLOCK_SIDE];
    int32_t counts[BLOCK_SIDE];
} SparseTile;

/* WEAKEST and EVEN_ENOUGH in step/orthogonalize.py. */
#define WEAKEST 0.2
#define EVEN_ENOUGH 0.7

/* The scratch space of the outer step. */
typedef struct {
    SparseTile sparse;
    double tiles[5][BLOCK_SIDE * BLOCK_SIDE];
    float mixed[BLOCK_SIDE][CHUNK + LINE]; /* padded, so that its rows use different cache sets */
    float copied[BLOCK_SIDE][BLOCK_SIDE];
    float transposed[BLOCK_SIDE][BLOCK_SIDE];
    float gradient[CHUNK];
    int32_t positions[BLOCK_COLUMNS + 2];
} StepScratch;

/* Transpose 4 x 4 values of a tile. The rows of `to` are pitch values apart. */
static inline void transpose_four(const float *from, float *to, int64_t pitch) {
    typedef float Four __attribute__((vector_size(16), may_alias));
#if defined(__clang__)
#define PICKED(a, b, ...) __builtin_shufflevector(a, b, __VA_ARGS__)
#else
    typedef int32_t Picks __attribute__((vector_size(16)));
#define PICKED(a, b, ...) __builtin_shuffle(a, b, (Picks){__VA_ARGS__})
#endif
    Four rows[4], pairs[4];
    UNROLLED for (int32_t i = 0; i < 4; i++)
        rows[i] = *(const Four *)(from + i * BLOCK_SIDE);
    UNROLLED for (int32_t i = 0; i < 2; i++) {
        pairs[2 * i] = PICKED(rows[i], rows[i + 2], 0, 4, 1, 5);
        pairs[2 * i + 1] = PICKED(rows[i], rows[i + 2], 2, 6, 3, 7);
    }
    UNROLLED for (int32_t i = 0; i < 2; i++) {
        *(Four *)(to + 2 * i * pitch) = PICKED(pairs[i], pairs[i + 2], 0, 4, 1, 5);
        *(Four *)(to + (2 * i + 1) * pitch) = PICKED(pairs[i], pairs[i + 2], 2, 6, 3, 7);
    }
}

static inline void transpose_tile(const float *from, float *to, int64_t pitch) {
    for (int32_t row = 0; row < BLOCK_SIDE; row += 4)
        for (int32_t column = 0; column < BLOCK_SIDE; column += 4)
            transpose_four(from + column * BLOCK_SIDE + row, to + row * pitch + column, pitch);
}

/* One tensor of an aggregate, and the factors of AdaptiveOuterSGD. */
typedef struct {
    Stripes stripes;
    const float *values;
    const uint8_t *rare_rows;
    float decay, ahead, rate;
    int32_t nesterov;
} TensorStep;

/* n low-bit payloads with the same groups, as in Levels. An entry of outer or idle is NULL if it has
 * no bit set. scales has the n scales of one group after another. Columns whose bit in hidden is
 * set count as zero; it may be NULL. */
typedef struct {
    const uint8_t *const *negative, *const *outer, *const *idle;
    const uint8_t *hidden;
    const float *scales;
    const int64_t *edges;
    int64_t n, groups;
} Payloads;

/* The group that holds a column. */
static int64_t group_of(const Payloads *payloads, int64_t column) {
    int64_t low = 0, high = payloads->groups - 1;
    while (low < high) {
        int64_t middle = (low + high + 1) / 2;
        if (payloads->edges[middle] <= column)
            low = middle;
        else
            high = middle - 1;
    }
    return low;
}

/* One bit for each column of a piece, which is a run of columns within one group. */
typedef uint64_t Bits __attribute__((vector_size(8 * WORDS), aligned(8)));

typedef struct {
    Bits visible;
    int64_t first, count, bytes;
} Piece;

/* Read a piece's bits, without those of hidden columns. NULL reads as zeros. */
static inline void read_bits(const uint8_t *packed, const Piece *piece, Bits *out) {
    if (packed == NULL) {
        *out = (Bits){0};
        return;
    }
    uint8_t padded[sizeof(Bits) + 8];
    const int64_t byte = piece->first / 8, shift = piece->first % 8;
    const uint8_t *from = packed + byte;
    if (piece->bytes - byte < (int64_t)sizeof padded) {
        memset(padded, 0, sizeof padded);
        from = memcpy(padded, from, piece->bytes - byte);
    }
    Bits low, high;
    memcpy(&low, from, sizeof low);
    memcpy(&high, from + 8, sizeof high);
    *out = (low >> shift | high << 1 << (63 - shift)) & piece->visible;
}

static inline int32_t count_bits(const Bits *bits) {
    int32_t count = 0;
    UNROLLED for (int32_t word = 0; word < WORDS; word++)
        count += __builtin_popcountll((*bits)[word]);
    return count;
}

/* Describe count <= GROUP columns of packed bits that have `columns` in all. */
static inline void cut_piece(int64_t first, int64_t count, int64_t columns, const uint8_t *hidden,
                             Piece *piece) {
    piece->first = first, piece->count = count, piece->bytes = (columns + 7) / 8;
    piece->visible = ~(Bits){0};
    for (int32_t word = count / 64; word < WORDS; word++)
        piece->visible[word] = word == count / 64 ? (1ull << count % 64) - 1 : 0;
    Bits unseen;
    read_bits(hidden, piece, &unseen);
    piece->visible &= ~unseen;
}

/* Whether each visible value of a payload's piece is its scale or minus its scale. */
static inline int32_t has_only_signs(const Payloads *payloads, int64_t row, const Piece *piece) {
    if (payloads->outer[row] == NULL && payloads->idle[row] == NULL)
        return 1;
    Bits outer, idle;
    read_bits(payloads->outer[row], piece, &outer);
    read_bits(payloads->idle[row], piece, &idle);
    outer |= idle;
    return !count_bits(&outer);
}

/* For each byte, eight values: `set` for its bits that are set, and `clear` for the others. */
#define BIT(byte, k, s, c) ((byte) >> (k) & 1 ? s : c)
#define BITS_2(b, k, s, c) BIT(b, k, s, c), BIT(b, k + 1, s, c)
#define BITS_4(b, k, s, c) BITS_2(b, k, s, c), BITS_2(b, k + 2, s, c)
#define BYTES_1(b, s, c) {BITS_4(b, 0, s, c), BITS_4(b, 4, s, c)}
#define BYTES_2(b, s, c) BYTES_1(b, s, c), BYTES_1(b + 1, s, c)
#define BYTES_4(b, s, c) BYTES_2(b, s, c), BYTES_2(b + 2, s, c)
#define BYTES_8(b, s, c) BYTES_4(b, s, c), BYTES_4(b + 4, s, c)
#define BYTES_16(b, s, c) BYTES_8(b, s, c), BYTES_8(b + 8, s, c)
#define BYTES_32(b, s, c) BYTES_16(b, s, c), BYTES_16(b + 16, s, c)
#define BYTES_64(b, s, c) BYTES_32(b, s, c), BYTES_32(b + 32, s, c)
#define BYTES_128(b, s, c) BYTES_64(b, s, c), BYTES_64(b + 64, s, c)
#define BY_BYTE(set, clear) {BYTES_128(0, set, clear), BYTES_128(128, set, clear)}
alignas(64) static const double WIDE_SIGNS[256][8] = BY_BYTE(-1.0, 1.0);
typedef float Eight __attribute__((vector_size(32), aligned(4), may_alias));
static const Eight SIGNS[256] = BY_BYTE(-1.0f, 1.0f);
static const Eight MAGNITUDES[256] = BY_BYTE(3.0f, 1.0f);
static const Eight USED[256] = BY_BYTE(0.0f, 1.0f);

/* One tensor of a member's update, and of its residual before and after the round. shift is the
 * residual that the round's start was shifted by. It, before and idle_rows may be NULL, and after
 * may be the same as either. With one part, after may be NULL too. */
typedef struct {
    Stripes stripes;
    const float *agreed, *weights, *shift, *before;
    float *after;
    const uint8_t *idle_rows;
    float keep, decay;
} TensorUpdate;
