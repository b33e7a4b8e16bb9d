/* 3x3 convolutions with stride 1 by Winograd's F(4x4, 3x3), after Lavin and Gray 2016 (arXiv:1509.09308).
 *
 * For a tile of 4x4 outputs y, the 6x6 inputs x around it and a filter w, with * for the product of equal positions:
 *
 *      y = A^T [ sum over input channels of (B^T x B) * (G w G^T) ] A
 *     dw = G^T [ sum over tiles of (A dy A^T) * (B^T x B) ] G
 *
 * Each of the 36 positions is a plane, in which the sum is a matrix product. The gradient of the inputs is a convolution
 * of dy with mirrored filters. Transformed filters are four times as large as the weights, so everything is transformed
 * in blocks, which are multiplied while they are in the cache.
 *
 * This file is included for each instruction set, after products.h. Lanes hold channels, and the blocks depend on the
 * shapes alone, so all instruction sets give the same bits. */

#ifndef PLANES
#define PLANES 36
#define WIDE 64 /* channels of a block */

/* The points are 0, +-P, +-Q and infinity. The paper's P = 1 and Q = 2 give larger rounding errors. */
#define P 0.625f
#define Q 1.5f
#define INPUT_ROW(p, q) {0, -(p) * q * q, -q * q, p, 1, 0}
#define SCALE(p, q) (2 * p * p * (p * p - q * q))
#define FILTER_ROW(p, q) {1 / SCALE(p, q), p / SCALE(p, q), p * p / SCALE(p, q)}
#define OUTPUT_ROW(p) {1, p, p * p, p * p * p}
static const float WINOGRAD_BT[6][6] = {
    {P * P * Q * Q, 0, -P * P - Q * Q, 0, 1, 0}, INPUT_ROW(P, Q), INPUT_ROW(-P, Q), INPUT_ROW(Q, P), INPUT_ROW(-Q, P),
    {0, P * P * Q * Q, 0, -P * P - Q * Q, 0, 1}};
static const float WINOGRAD_G[6][6] = {
    {1 / (P * P * Q * Q)}, FILTER_ROW(P, Q), FILTER_ROW(-P, Q), FILTER_ROW(Q, P), FILTER_ROW(-Q, P), {0, 0, 1}};
static const float WINOGRAD_A[6][6] = {{1}, OUTPUT_ROW(P), OUTPUT_ROW(-P), OUTPUT_ROW(Q), OUTPUT_ROW(-Q), {0, 0, 0, 1}};
#undef P
#undef Q

static inline int64_t pieces(int64_t total, int64_t size) { return (total + size - 1) / size; }

/* The distance between planes of so many rows. Without the gap, all planes would compete for one set of the cache. */
static inline int64_t plane_size(int64_t rows) { return rows * WIDE + 16; }

static float *new_blocks(int64_t count, int64_t rows) {
    return aligned_alloc(64, (size_t)(count * PLANES * plane_size(rows)) * sizeof(float));
}

/* How the tiles are divided into chunks. */
typedef struct {
    int64_t tiles, chunk;
    int keeps_filters; /* from chunk to chunk; it is faster to transform many again than to read them from memory */
} chunks_t;

static chunks_t chunks_of(const winograd_t *w) {
    const int64_t tiles = w->examples * pieces(w->outputs.height, 4) * pieces(w->outputs.width, 4);
    const int keeps_filters = w->inputs.channels * w->outputs.channels <= 128 * 128;
    const int64_t most = keeps_filters ? 48 : 128;
    return (chunks_t){tiles, pieces(tiles, pieces(tiles, most)), keeps_filters && tiles > most};
}

/* Write the addresses of the side x side pixels of a tile; NULL for those outside the image. */
static inline void find_pixels(const winograd_t *w, const maps_t *maps, int64_t tile, int side, float *pixels[6][6]) {
    const int64_t across = pieces(w->outputs.width, 4), down = pieces(w->outputs.height, 4);
    const int64_t example = tile / across / down;
    const int64_t top = tile / across % down * 4 - maps->top, left = tile % across * 4 - maps->left;
    for (int i = 0; i < side; i++) {
        for (int j = 0; j < side; j++) {
            const int64_t y = top + i, x = left + j, pixel = (example * maps->height + y) * maps->width + x;
            const int is_inside = y >= 0 && y < maps->height && x >= 0 && x < maps->width;
            pixels[i][j] = is_inside ? maps->values + pixel * maps->channels : NULL;
        }
    }
}
#endif

/* ---- transforms ------------------------------------------------------------------------------------- */

/* Row i of a matrix with six rows times x [size]; or column i times x [6]. The compiler removes the zeros. */
INLINE LANES VARIANT(combine)(const float matrix[6][6], int by_column, int i, const LANES *x, int size) {
    LANES sum = broadcast(0.0f);
    int is_first = 1;
    UNROLL
    for (int k = size - 1; k >= 0; k--) {
        const float factor = by_column ? matrix[k][i] : matrix[i][k];
        if (factor == 0)
            continue;
        sum = is_first ? multiply(broadcast(factor), x[k]) : multiply_add(broadcast(factor), x[k], sum);
        is_first = 0;
    }
    return sum;
}

/* Write M x M^T to the planes, for M [6, side] and `count` channels of the pixels x, from `channel` on. */
INLINE void VARIANT(to_planes)(const float matrix[6][6], int side, float *x[6][6], int64_t channel, int count,
                               float *planes, int64_t stride) {
    LANES half[6][6], line[6];
    for (int j = 0; j < side; j++) {
        UNROLL
        for (int i = 0; i < side; i++)
            line[i] = x[i][j] ? load_first(x[i][j] + channel, count) : broadcast(0.0f);
        UNROLL
        for (int i = 0; i < 6; i++)
            half[i][j] = VARIANT(combine)(matrix, 0, i, line, side);
    }
    for (int i = 0; i < 6; i++) {
        UNROLL
        for (int j = 0; j < 6; j++)
            store(planes + (6 * i + j) * stride, VARIANT(combine)(matrix, 0, j, half[i], side));
    }
}

/* The way back: x = M^T planes M + shift. */
INLINE void VARIANT(from_planes)(const float matrix[6][6], int side, float *x[6][6], int64_t channel, int count,
                                 const float *planes, int64_t stride, LANES shift) {
    LANES half[6][6], line[6];
    for (int j = 0; j < 6; j++) {
        UNROLL
        for (int i = 0; i < 6; i++)
            line[i] = load(planes + (6 * i + j) * stride);
        UNROLL
        for (int i = 0; i < side; i++)
            half[i][j] = VARIANT(combine)(matrix, 1, i, line, 6);
    }
    for (int i = 0; i < side; i++) {
        UNROLL
        for (int j = 0; j < side; j++) {
            if (x[i][j])
                store_first(x[i][j] + channel, count, add(VARIANT(combine)(matrix, 1, j, half[i], 6), shift));
        }
    }
}

/* Transform some tiles of the maps to blocks [channels / WIDE, PLANES, tiles, WIDE]. */
INLINE void VARIANT(read_tiles)(const winograd_t *w, const maps_t *maps, const float matrix[6][6], int side,
                                int64_t first, int64_t tiles, float *blocks) {
    const int64_t stride = plane_size(tiles);
    float *pixels[6][6];
    for (int64_t t = 0; t < tiles; t++) {
        find_pixels(w, maps, first + t, side, pixels);
        for (int64_t c = 0; c < maps->channels; c += 16) {
            float *planes = blocks + c / WIDE * PLANES * stride + t * WIDE + c % WIDE;
            VARIANT(to_planes)(matrix, side, pixels, c, (int)VARIANT(lesser)(maps->channels - c, 16), planes, stride);
        }
    }
}

/* Transform a block [PLANES, tiles, WIDE] to the outputs, from `channel` on. */
INLINE void VARIANT(write_tiles)(const winograd_t *w, const float *bias, int64_t first, int64_t tiles, int64_t channel,
                                 const float *block) {
    const int64_t end = VARIANT(lesser)(w->outputs.channels, channel + WIDE);
    float *pixels[6][6];
    for (int64_t t = 0; t < tiles; t++) {
        find_pixels(w, &w->outputs, first + t, 4, pixels);
        for (int64_t c = channel; c < end; c += 16) {
            const int count = (int)VARIANT(lesser)(end - c, 16);
            VARIANT(from_planes)(WINOGRAD_A, 4, pixels, c, count, block + t * WIDE + c % WIDE, plane_size(tiles),
                                 bias ? load_first(bias + c, count) : broadcast(0.0f));
        }
    }
}

/* Transform the filters of `rows` inputs and `columns` outputs, from these on, to a block [PLANES, WIDE, WIDE]. */
FOR_VARIANT static void VARIANT(read_filters)(const winograd_t *w, int64_t input, int64_t rows, int64_t output,
                                              int64_t columns, float *block) {
    const int64_t per_input = w->mirrored ? 9 * w->outputs.channels : 9;
    const int64_t per_output = w->mirrored ? 9 : 9 * w->inputs.channels;
    float apart[WIDE][9][16] __attribute__((aligned(64))), *taps[6][6];
    for (int k = 0; k < 9; k++)
        taps[k / 3][k % 3] = apart[0][w->mirrored ? 8 - k : k];
    for (int64_t n = 0; n < columns; n += 16) {
        const int count = (int)VARIANT(lesser)(columns - n, 16);
        for (int64_t m = 0; m < rows; m++) {
            const float *filter = w->weight + (input + m) * per_input + (output + n) * per_output;
            for (int lane = 0; lane < count; lane++, filter += per_output) {
                for (int k = 0; k < 9; k++)
                    apart[m][k][lane] = filter[k];
            }
        }
        for (int64_t m = 0; m < rows; m++)
            VARIANT(to_planes)(WINOGRAD_G, 3, taps, m * 9 * 16, count, block + m * WIDE + n, plane_size(WIDE));
    }
}

/* Transform a block of `rows` outputs and `columns` inputs to filters, and write or add them to the weight. */
FOR_VARIANT static void VARIANT(write_filters)(const winograd_t *w, int adds, int64_t output, int64_t rows,
                                               int64_t input, int64_t columns, const float *block) {
    float apart[9][WIDE] __attribute__((aligned(64))), *taps[6][6];
    for (int k = 0; k < 9; k++)
        taps[k / 3][k % 3] = apart[k];
    for (int64_t m = 0; m < rows; m++) {
        for (int64_t n = 0; n < columns; n += 16)
            VARIANT(from_planes)(WINOGRAD_G, 3, taps, n, 16, block + m * WIDE + n, plane_size(WIDE), broadcast(0.0f));
        float *filter = w->weight + ((output + m) * w->inputs.channels + input) * 9;
        for (int64_t n = 0; n < columns; n++, filter += 9) {
            for (int k = 0; k < 9; k++)
                filter[k] = adds ? filter[k] + apart[k][n] : apart[k][n];
        }
    }
}

/* ---- products --------------------------------------------------------------------------------------- */

/* Write or add a b to out [rows, 16 blocks], for b [terms, WIDE] and a [rows, WIDE], or a^T if it is `transposed`.
 * Meanwhile, a piece of the next planes of a and b is loaded into the second cache. */
INLINE void VARIANT(plane_tile)(int rows, int blocks, int transposed, int adds, const float *a, const float *b,
                                int64_t terms, float *out, const float *next_a, const float *next_b) {
    LANES total[6][4];
    UNROLL
    for (int m = 0; m < rows; m++) {
        UNROLL
        for (int n = 0; n < blocks; n++) {
            total[m][n] = broadcast(0.0f);
            __builtin_prefetch(out + m * WIDE + 16 * n, 1);
        }
    }
    for (int64_t k = 0; k < terms; k++) {
        LANES right[4];
        __builtin_prefetch(next_a + k * 4 * blocks, 0, 2);
        __builtin_prefetch(next_b + k * 4 * blocks, 0, 2);
        UNROLL
        for (int n = 0; n < blocks; n++)
            right[n] = load(b + k * WIDE + 16 * n);
        UNROLL
        for (int m = 0; m < rows; m++) {
            const LANES left = broadcast(transposed ? a[k * WIDE + m] : a[m * WIDE + k]);
            UNROLL
            for (int n = 0; n < blocks; n++)
                total[m][n] = multiply_add(left, right[n], total[m][n]);
        }
    }
    UNROLL
    for (int m = 0; m < rows; m++) {
        UNROLL
        for (int n = 0; n < blocks; n++) {
            float *to = out + m * WIDE + 16 * n;
            store(to, adds ? add(load(to), total[m][n]) : total[m][n]);
        }
    }
}

/* The same for [rows, columns] of each plane of three blocks. */
INLINE void VARIANT(multiply_planes)(int transposed, int adds, const float *a, const float *b, int64_t terms,
                                     float *out, int64_t rows, int64_t columns) {
    const int64_t a_stride = plane_size(transposed ? terms : rows), b_stride = plane_size(transposed ? terms : WIDE);
    for (int plane = 0; plane < PLANES; plane++, a += a_stride, b += b_stride) {
        int64_t ahead = 0;
        for (int64_t m = 0; m < rows; m += 6) {
            for (int64_t n = 0; n < columns; n += 16 * PLANE_BLOCKS, ahead += 4 * PLANE_BLOCKS * terms) {
                switch (8 * VARIANT(lesser)(rows - m, 6) + VARIANT(lesser)(pieces(columns - n, 16), PLANE_BLOCKS)) {
#define TILE(i, j)                                                                                                     \
    case 8 * i + j:                                                                                                    \
        VARIANT(plane_tile)(i, j, transposed, adds, a + (transposed ? m : m * WIDE), b + n, terms, out + m * WIDE + n, \
                            a + a_stride + ahead, b + b_stride + ahead);                                               \
        break;
                    EACH_TILE(6, PLANE_BLOCKS, TILE)
#undef TILE
                }
            }
        }
        out += plane_size(transposed ? WIDE : rows);
    }
}

/* ---- layers ----------------------------------------------------------------------------------------- */

/* Compute the outputs; `bias` may be NULL. Returns 0 if there is not enough memory. */
FOR_VARIANT static int VARIANT(winograd)(const winograd_t *w, const float *bias) {
    const chunks_t plan = chunks_of(w);
    const int64_t inputs = w->inputs.channels, outputs = w->outputs.channels;
    float *x = new_blocks(pieces(inputs, WIDE), plan.chunk), *y = new_blocks(1, plan.chunk);
    float *filters = new_blocks(plan.keeps_filters ? pieces(inputs, WIDE) * pieces(outputs, WIDE) : 1, WIDE);
    const int has_memory = x && y && filters;
    for (int64_t first = 0; has_memory && first < plan.tiles; first += plan.chunk) {
        const int64_t tiles = VARIANT(lesser)(plan.tiles - first, plan.chunk), size = PLANES * plane_size(tiles);
        float *block = filters;
        VARIANT(read_tiles)(w, &w->inputs, WINOGRAD_BT, 6, first, tiles, x);
        for (int64_t k = 0; k < outputs; k += WIDE) {
            for (int64_t c = 0; c < inputs; c += WIDE) {
                const int64_t rows = VARIANT(lesser)(inputs - c, WIDE), columns = VARIANT(lesser)(outputs - k, WIDE);
                if (!first || !plan.keeps_filters)
                    VARIANT(read_filters)(w, c, rows, k, columns, block);
                VARIANT(multiply_planes)(0, c > 0, x + c / WIDE * size, block, rows, y, tiles, columns);
                if (plan.keeps_filters)
                    block += PLANES * plane_size(WIDE);
            }
            VARIANT(write_tiles)(w, bias, first, tiles, k, y);
        }
    }
    free(x), free(y), free(filters);
    return has_memory;
}

/* Write the gradient of the weight to w->weight, given that of the outputs in w->outputs. Returns as winograd(). */
FOR_VARIANT static int VARIANT(winograd_gradient)(const winograd_t *w) {
    const chunks_t plan = chunks_of(w);
    const int64_t inputs = w->inputs.channels, outputs = w->outputs.channels;
    float *x = new_blocks(pieces(inputs, WIDE), plan.chunk), *dy = new_blocks(pieces(outputs, WIDE), plan.chunk);
    float *filters = new_blocks(plan.keeps_filters ? pieces(inputs, WIDE) * pieces(outputs, WIDE) : 1, WIDE);
    const int has_memory = x && dy && filters;
    for (int64_t first = 0; has_memory && first < plan.tiles; first += plan.chunk) {
        const int64_t tiles = VARIANT(lesser)(plan.tiles - first, plan.chunk), size = PLANES * plane_size(tiles);
        float *block = filters;
        VARIANT(read_tiles)(w, &w->inputs, WINOGRAD_BT, 6, first, tiles, x);
        VARIANT(read_tiles)(w, &w->outputs, WINOGRAD_A, 4, first, tiles, dy);
        for (int64_t c = 0; c < inputs; c += WIDE) {
            for (int64_t k = 0; k < outputs; k += WIDE) {
                const int64_t rows = VARIANT(lesser)(outputs - k, WIDE), columns = VARIANT(lesser)(inputs - c, WIDE);
                VARIANT(multiply_planes)(1, first && plan.keeps_filters, dy + k / WIDE * size, x + c / WIDE * size,
                                         tiles, block, rows, columns);
                if (!plan.keeps_filters || first + tiles == plan.tiles)
                    VARIANT(write_filters)(w, first && !plan.keeps_filters, k, rows, c, columns, block);
                if (plan.keeps_filters)
                    block += PLANES * plane_size(WIDE);
            }
        }
    }
    free(x), free(dy), free(filters);
    return has_memory;
}
