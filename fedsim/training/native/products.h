/* Matrix products. The results are computed in tiles that stay in the processor's registers.
 *
 * The bits do not depend on the instruction set: sums along a row always use sixteen lanes (partial sums), the order of
 * all additions is fixed, and a product and its addition are rounded once. This file is included for each instruction
 * set, after the header that defines LANES, sixteen floats, and their operations.
 *
 * A matrix product is computed in one of two ways, depending on which numbers are next to each other in memory:
 * product() for a w^T, by dot products of rows, and sums() for a b, by sums of rows of b. */

#define load VARIANT(load)
#define load_first VARIANT(load_first)
#define store VARIANT(store)
#define store_first VARIANT(store_first)
#define broadcast VARIANT(broadcast)
#define add VARIANT(add)
#define subtract VARIANT(subtract)
#define multiply VARIANT(multiply)
#define divide VARIANT(divide)
#define multiply_add VARIANT(multiply_add)
#define maximum VARIANT(maximum)
#define minimum VARIANT(minimum)
#define where_at_most VARIANT(where_at_most)
#define with_sign VARIANT(with_sign)
#define rounded VARIANT(rounded)
#define power_of_two VARIANT(power_of_two)
#define lane_sum VARIANT(lane_sum)
#define UNROLL _Pragma("GCC unroll 8")

/* out[m][n] = a[m] . w_n over `length` columns from `first` on, for a tile of `rows` by `outputs`. If `first` is not 0,
 * the result is added to `out`. */
INLINE void VARIANT(dot_tile)(int rows, int outputs, const float *const *a, const float *w, int64_t w_stride,
                              int64_t first, int64_t length, float *out, int64_t out_stride) {
    /* The lanes are independent. With one register of them at a time, a tile of twice the size fits. */
    PART parts[PARTS][DOT_ROWS][DOT_OUTPUTS];
    const int64_t end = first + length, i = end - length % 16;
    UNROLL
    for (int part = 0; part < PARTS; part++) {
        UNROLL
        for (int m = 0; m < rows; m++) {
            UNROLL
            for (int n = 0; n < outputs; n++)
                parts[part][m][n] = part_zero();
        }
        for (int64_t k = first + part * 16 / PARTS; k < i; k += 16) {
            PART left[DOT_ROWS];
            UNROLL
            for (int m = 0; m < rows; m++)
                left[m] = part_load(a[m] + k);
            UNROLL
            for (int n = 0; n < outputs; n++) {
                PART right = part_load(w + n * w_stride + k);
                keep_in_register(right);
                UNROLL
                for (int m = 0; m < rows; m++)
                    parts[part][m][n] = part_multiply_add(left[m], right, parts[part][m][n]);
            }
        }
    }
    LANES total[DOT_ROWS][DOT_OUTPUTS];
    UNROLL
    for (int m = 0; m < rows; m++) {
        UNROLL
        for (int n = 0; n < outputs; n++)
            total[m][n] = joined(parts[0][m][n], parts[PARTS - 1][m][n]);
    }
    if (i < end) {
        int rest = (int)(end - i);
        UNROLL
        for (int m = 0; m < rows; m++) {
            LANES left = load_first(a[m] + i, rest);
            UNROLL
            for (int n = 0; n < outputs; n++)
                total[m][n] = multiply_add(left, load_first(w + n * w_stride + i, rest), total[m][n]);
        }
    }
    UNROLL
    for (int m = 0; m < rows; m++) {
        UNROLL
        for (int n = 0; n < outputs; n++)
            out[m * out_stride + n] = (first ? out[m * out_stride + n] : 0.0f) + lane_sum(total[m][n]);
    }
}

/* out[m][n] = sum over k < terms of a[m, k] * b[k][n], or with `subtracts` out[m][n] -= this sum. The tile has `rows`
 * rows, and from `column` on `blocks` times sixteen columns, or only `some` columns if this is not 0. Unless `earlier`
 * [rows, BAND] is NULL, it has the sums of earlier terms. */
INLINE void VARIANT(sum_tile)(int rows, int blocks, int some, int subtracts, const float *a, int64_t a_row_stride,
                              int64_t a_term_stride, int64_t terms, const float *const *b, int64_t column,
                              const float *earlier, float *out, int64_t out_stride) {
    LANES total[SUM_ROWS][SUM_BLOCKS];
    UNROLL
    for (int m = 0; m < rows; m++) {
        UNROLL
        for (int n = 0; n < blocks; n++)
            total[m][n] = earlier ? load(earlier + m * BAND + column + 16 * n) : broadcast(0.0f);
    }
    for (int64_t k = 0; k < terms; k++) {
        LANES right[SUM_BLOCKS];
        const float *row = b[k] + column;
        UNROLL
        for (int n = 0; n < blocks; n++)
            right[n] = some ? load_first(row, some) : load(row + 16 * n);
        UNROLL
        for (int m = 0; m < rows; m++) {
            LANES left = broadcast(a[m * a_row_stride + k * a_term_stride]);
            UNROLL
            for (int n = 0; n < blocks; n++)
                total[m][n] = multiply_add(left, right[n], total[m][n]);
        }
    }
    UNROLL
    for (int m = 0; m < rows; m++) {
        float *to = out + m * out_stride + column;
        UNROLL
        for (int n = 0; n < blocks; n++) {
            if (some) {
                store_first(to, some, subtracts ? subtract(load_first(to, some), total[m][n]) : total[m][n]);
            } else {
                store(to + 16 * n, subtracts ? subtract(load(to + 16 * n), total[m][n]) : total[m][n]);
            }
        }
    }
}

/* EACH_ROWS(rows, TILE, n) expands to TILE(1, n) ... TILE(rows, n), and EACH_TILE to all tiles up to a size. */
#ifndef EACH_TILE
#define ROWS_2(TILE, n) TILE(1, n) TILE(2, n)
#define ROWS_3(TILE, n) ROWS_2(TILE, n) TILE(3, n)
#define ROWS_5(TILE, n) ROWS_3(TILE, n) TILE(4, n) TILE(5, n)
#define ROWS_6(TILE, n) ROWS_5(TILE, n) TILE(6, n)
#define ROWS_7(TILE, n) ROWS_6(TILE, n) TILE(7, n)
#define COLUMNS_1(ROWS, TILE) ROWS(TILE, 1)
#define COLUMNS_4(ROWS, TILE) ROWS(TILE, 1) ROWS(TILE, 2) ROWS(TILE, 3) ROWS(TILE, 4)
#define COLUMNS_5(ROWS, TILE) COLUMNS_4(ROWS, TILE) ROWS(TILE, 5)
#define COLUMNS_6(ROWS, TILE) COLUMNS_5(ROWS, TILE) ROWS(TILE, 6)
#define NUMBERED(name, number) name##number
#define EACH_ROWS(rows, TILE, n) NUMBERED(ROWS_, rows)(TILE, n)
#define EACH_TILE(rows, columns, TILE) NUMBERED(COLUMNS_, columns)(NUMBERED(ROWS_, rows), TILE)
#endif

static inline int64_t VARIANT(lesser)(int64_t a, int64_t b) { return a < b ? a : b; }

/* Start to load some numbers into the second cache. */
INLINE void VARIANT(prefetch)(const float *from, int64_t length) {
    for (int64_t i = 0; i < length; i += 16)
        __builtin_prefetch(from + i, 0, 2);
}

/* out [rows, outputs] = a w^T, for rows a[m] [length] and w [outputs, length]. SPAN columns are used at a time, so that
 * a tile of both matrices stays in the first cache, and CHUNK rows at a time, so that they stay in the second. */
FOR_VARIANT static void VARIANT(product)(const float *const *a, int64_t rows, const float *w, int64_t outputs,
                                         int64_t length, float *out, int64_t out_stride) {
    for (int64_t first = 0; first < length; first += SPAN) {
        const int64_t span = VARIANT(lesser)(length - first, SPAN);
        const int64_t piece = (span * DOT_OUTPUTS / outputs / 16 + 1) * 16;
        for (int64_t chunk = 0; chunk < rows; chunk += CHUNK) {
            const int64_t end = VARIANT(lesser)(rows, chunk + CHUNK);
            for (int64_t n = 0, from = 0; n < outputs; n += DOT_OUTPUTS, from += piece) {
                for (int64_t m = chunk; m < end; m += DOT_ROWS) {
                    /* Examples come from main memory, so each tile asks for a piece of the next chunk. */
                    for (int64_t i = m + CHUNK; end < rows && i < VARIANT(lesser)(m + CHUNK + DOT_ROWS, rows); i++)
                        VARIANT(prefetch)(a[i] + first + from, VARIANT(lesser)(piece, span - from));
                    const float *right = w + n * length;
                    float *to = out + m * out_stride + n;
                    switch (8 * VARIANT(lesser)(end - m, DOT_ROWS) + VARIANT(lesser)(outputs - n, DOT_OUTPUTS)) {
#define TILE(i, j)                                                                                                     \
    case 8 * i + j:                                                                                                    \
        VARIANT(dot_tile)(i, j, a + m, right, length, first, span, to, out_stride);                                    \
        break;
                        EACH_TILE(DOT_ROWS, DOT_OUTPUTS, TILE)
#undef TILE
                    }
                }
            }
        }
    }
}

/* Compute sum_tile() for all tiles of out [rows, columns]. */
INLINE void VARIANT(tiles)(int subtracts, const float *a, int64_t a_row_stride, int64_t a_term_stride, int64_t terms,
                           const float *const *b, int64_t rows, int64_t columns, const float *earlier, float *out,
                           int64_t out_stride) {
    for (int64_t m = 0; m < rows; m += SUM_ROWS) {
        int64_t some_rows = VARIANT(lesser)(rows - m, SUM_ROWS), n = 0;
        const float *left = a + m * a_row_stride, *from = earlier ? earlier + m * BAND : 0;
        float *to = out + m * out_stride;
        for (; n + 16 <= columns; n += 16 * SUM_BLOCKS) {
            switch (8 * some_rows + VARIANT(lesser)((columns - n) / 16, SUM_BLOCKS)) {
#define TILE(i, j)                                                                                                     \
    case 8 * i + j:                                                                                                    \
        VARIANT(sum_tile)(i, j, 0, subtracts, left, a_row_stride, a_term_stride, terms, b, n, from, to, out_stride);   \
        break;
                EACH_TILE(SUM_ROWS, SUM_BLOCKS, TILE)
#undef TILE
            }
        }
        n = columns / 16 * 16;
        if (n < columns) {
            switch (some_rows) {
#define TILE(i, j)                                                                                                     \
    case i:                                                                                                            \
        VARIANT(sum_tile)(i, 1, (int)(columns - n), subtracts, left, a_row_stride, a_term_stride, terms, b, n, from,   \
                          to, out_stride);                                                                             \
        break;
                EACH_ROWS(SUM_ROWS, TILE, 1)
#undef TILE
            }
        }
    }
}

/* The same, compiled once for each value of `subtracts`. */
FOR_VARIANT static void VARIANT(all_tiles)(int subtracts, const float *a, int64_t a_row_stride, int64_t a_term_stride,
                                           int64_t terms, const float *const *b, int64_t rows, int64_t columns,
                                           const float *earlier, float *out, int64_t out_stride) {
    if (subtracts) {
        VARIANT(tiles)(1, a, a_row_stride, a_term_stride, terms, b, rows, columns, earlier, out, out_stride);
    } else {
        VARIANT(tiles)(0, a, a_row_stride, a_term_stride, terms, b, rows, columns, earlier, out, out_stride);
    }
}

/* Copy `width` columns of some rows, from `column` on, and fill the last sixteen with zeros. */
INLINE void VARIANT(copy_band)(float *band, const float *const *rows, int64_t size, int64_t column, int64_t width) {
    for (int64_t k = 0; k < size; k++) {
        for (int64_t i = 0; i < width; i += 16)
            store(band + k * BAND + i, load_first(rows[k] + column + i, (int)VARIANT(lesser)(width - i, 16)));
    }
}

/* The same as tiles(). A large b is copied in bands that stay in the first cache, and `partial` [rows, BAND] keeps the
 * sums from one group of terms to the next. */
FOR_VARIANT static void VARIANT(sums)(int subtracts, const float *a, int64_t a_row_stride, int64_t a_term_stride,
                                      int64_t terms, const float *const *b, int64_t rows, int64_t columns, float *out,
                                      int64_t out_stride, float *partial) {
    if (terms * columns <= LARGE || rows == 1) {
        VARIANT(all_tiles)(subtracts, a, a_row_stride, a_term_stride, terms, b, rows, columns, 0, out, out_stride);
        return;
    }
    const int64_t most = 80; /* columns of a band: whole tiles for all instruction sets */
    float band[GROUP * BAND] __attribute__((aligned(64)));
    const float *band_rows[GROUP];
    for (int k = 0; k < GROUP; k++)
        band_rows[k] = band + k * BAND;
    for (int64_t column = 0; column < columns; column += most) {
        const int64_t width = VARIANT(lesser)(columns - column, most);
        for (int64_t first = 0; first < terms; first += GROUP) {
            const int64_t some = VARIANT(lesser)(terms - first, GROUP);
            const int is_last = first + some == terms;
            VARIANT(copy_band)(band, b + first, some, column, width);
            VARIANT(all_tiles)(is_last && subtracts, a + first * a_term_stride, a_row_stride, a_term_stride, some,
                               band_rows, rows, width, first ? partial : 0, is_last ? out + column : partial,
                               is_last ? out_stride : BAND);
        }
    }
}
