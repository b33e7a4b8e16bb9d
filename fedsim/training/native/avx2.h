/* Sixteen lanes of floats in two AVX2 registers. Each operation gives the same bits as in avx512.h. */

#define VARIANT(name) name##_avx2
#define FOR_VARIANT __attribute__((target("avx2,fma")))
#define INLINE static inline __attribute__((always_inline, target("avx2,fma")))
/* The largest tiles of results. Each keeps twelve of the sixteen registers for its sums, and needs three for factors. */
#define DOT_ROWS 2
#define DOT_OUTPUTS 6
#define SUM_ROWS 6
#define SUM_BLOCKS 1
#define PLANE_BLOCKS 1

typedef struct {
    __m256 a, b;
} VARIANT(lanes);
#define LANES VARIANT(lanes)
#define EACH(made_a, made_b) ((LANES){made_a, made_b})

/* A part is the lanes of one register. */
#define PARTS 2
#define PART __m256
#define part_zero _mm256_setzero_ps
#define part_load _mm256_loadu_ps
#define part_multiply_add _mm256_fmadd_ps
#define joined EACH

static const int32_t first_of_avx2[32] = {-1, -1, -1, -1, -1, -1, -1, -1, -1, -1, -1, -1, -1, -1, -1, -1};
/* The mask of the first `count` lanes, from lane `from` on. */
INLINE __m256i VARIANT(mask)(int count, int from) {
    return _mm256_loadu_si256((const __m256i *)(first_of_avx2 + 16 - count + from));
}

INLINE LANES VARIANT(load)(const float *from) { return EACH(_mm256_loadu_ps(from), _mm256_loadu_ps(from + 8)); }
INLINE LANES VARIANT(load_first)(const float *from, int count) {
    if (count == 16)
        return VARIANT(load)(from);
    return EACH(_mm256_maskload_ps(from, VARIANT(mask)(count, 0)),
                _mm256_maskload_ps(from + 8, VARIANT(mask)(count, 8)));
}
INLINE void VARIANT(store)(float *to, LANES x) {
    _mm256_storeu_ps(to, x.a);
    _mm256_storeu_ps(to + 8, x.b);
}
INLINE void VARIANT(store_first)(float *to, int count, LANES x) {
    if (count == 16) { /* AMD's processors need dozens of cycles for a store with a mask */
        VARIANT(store)(to, x);
        return;
    }
    _mm256_maskstore_ps(to, VARIANT(mask)(count, 0), x.a);
    _mm256_maskstore_ps(to + 8, VARIANT(mask)(count, 8), x.b);
}
INLINE LANES VARIANT(broadcast)(float x) { return EACH(_mm256_set1_ps(x), _mm256_set1_ps(x)); }
INLINE LANES VARIANT(add)(LANES x, LANES y) { return EACH(_mm256_add_ps(x.a, y.a), _mm256_add_ps(x.b, y.b)); }
INLINE LANES VARIANT(subtract)(LANES x, LANES y) { return EACH(_mm256_sub_ps(x.a, y.a), _mm256_sub_ps(x.b, y.b)); }
INLINE LANES VARIANT(multiply)(LANES x, LANES y) { return EACH(_mm256_mul_ps(x.a, y.a), _mm256_mul_ps(x.b, y.b)); }
INLINE LANES VARIANT(divide)(LANES x, LANES y) { return EACH(_mm256_div_ps(x.a, y.a), _mm256_div_ps(x.b, y.b)); }
/* x * y + z, rounded once. */
INLINE LANES VARIANT(multiply_add)(LANES x, LANES y, LANES z) {
    return EACH(_mm256_fmadd_ps(x.a, y.a, z.a), _mm256_fmadd_ps(x.b, y.b, z.b));
}
/* The larger and the smaller; y if one of them is NaN. */
INLINE LANES VARIANT(maximum)(LANES x, LANES y) { return EACH(_mm256_max_ps(x.a, y.a), _mm256_max_ps(x.b, y.b)); }
INLINE LANES VARIANT(minimum)(LANES x, LANES y) { return EACH(_mm256_min_ps(x.a, y.a), _mm256_min_ps(x.b, y.b)); }
/* yes where x <= limit, else no (also if x is NaN). */
INLINE LANES VARIANT(where_at_most)(LANES x, LANES limit, LANES yes, LANES no) {
    return EACH(_mm256_blendv_ps(no.a, yes.a, _mm256_cmp_ps(x.a, limit.a, _CMP_LE_OQ)),
                _mm256_blendv_ps(no.b, yes.b, _mm256_cmp_ps(x.b, limit.b, _CMP_LE_OQ)));
}
/* x with the sign of y. */
INLINE LANES VARIANT(with_sign)(LANES x, LANES y) {
    __m256 sign = _mm256_set1_ps(-0.0f);
    return EACH(_mm256_or_ps(_mm256_andnot_ps(sign, x.a), _mm256_and_ps(sign, y.a)),
                _mm256_or_ps(_mm256_andnot_ps(sign, x.b), _mm256_and_ps(sign, y.b)));
}
INLINE LANES VARIANT(rounded)(LANES x) {
    return EACH(_mm256_round_ps(x.a, _MM_FROUND_TO_NEAREST_INT | _MM_FROUND_NO_EXC),
                _mm256_round_ps(x.b, _MM_FROUND_TO_NEAREST_INT | _MM_FROUND_NO_EXC));
}
/* 2^x for whole x from -126 to 127. */
INLINE LANES VARIANT(power_of_two)(LANES x) {
    __m256i bias = _mm256_set1_epi32(127);
    __m256i a = _mm256_slli_epi32(_mm256_add_epi32(_mm256_cvtps_epi32(x.a), bias), 23);
    __m256i b = _mm256_slli_epi32(_mm256_add_epi32(_mm256_cvtps_epi32(x.b), bias), 23);
    return EACH(_mm256_castsi256_ps(a), _mm256_castsi256_ps(b));
}
INLINE float VARIANT(lane_sum)(LANES x) {
    __m256 eight = _mm256_add_ps(x.a, x.b);
    __m128 four = _mm_add_ps(_mm256_castps256_ps128(eight), _mm256_extractf128_ps(eight, 1));
    __m128 two = _mm_add_ps(four, _mm_movehl_ps(four, four));
    return _mm_cvtss_f32(_mm_add_ss(two, _mm_movehdup_ps(two)));
}
