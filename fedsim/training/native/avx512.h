/* Sixteen lanes of floats in one AVX-512 register. Each operation gives the same bits as in avx2.h. */

#define VARIANT(name) name##_avx512
#define FOR_VARIANT __attribute__((target("avx512f,avx512dq,avx512vl,avx2,fma")))
#define INLINE static inline __attribute__((always_inline, target("avx512f,avx512dq,avx512vl,avx2,fma")))
/* The largest tiles of results. Each keeps 25 of the 32 registers for its sums, and needs six for factors. */
#define DOT_ROWS 5
#define DOT_OUTPUTS 5
#define SUM_ROWS 5
#define SUM_BLOCKS 5
#define PLANE_BLOCKS 4

typedef __m512 VARIANT(lanes);
#define LANES VARIANT(lanes)

/* A part is the lanes of one register. */
#define PARTS 1
#define PART __m512
#define part_zero _mm512_setzero_ps
#define part_load _mm512_loadu_ps
#define part_multiply_add _mm512_fmadd_ps
#define joined(first, last) (first)

INLINE LANES VARIANT(load)(const float *from) { return _mm512_loadu_ps(from); }
INLINE LANES VARIANT(load_first)(const float *from, int count) {
    return _mm512_maskz_loadu_ps((__mmask16)((1u << count) - 1), from);
}
INLINE void VARIANT(store)(float *to, LANES a) { _mm512_storeu_ps(to, a); }
INLINE void VARIANT(store_first)(float *to, int count, LANES a) {
    _mm512_mask_storeu_ps(to, (__mmask16)((1u << count) - 1), a);
}
INLINE LANES VARIANT(broadcast)(float a) { return _mm512_set1_ps(a); }
INLINE LANES VARIANT(add)(LANES a, LANES b) { return _mm512_add_ps(a, b); }
INLINE LANES VARIANT(subtract)(LANES a, LANES b) { return _mm512_sub_ps(a, b); }
INLINE LANES VARIANT(multiply)(LANES a, LANES b) { return _mm512_mul_ps(a, b); }
INLINE LANES VARIANT(divide)(LANES a, LANES b) { return _mm512_div_ps(a, b); }
/* a * b + c, rounded once. */
INLINE LANES VARIANT(multiply_add)(LANES a, LANES b, LANES c) { return _mm512_fmadd_ps(a, b, c); }
/* The larger and the smaller; b if one of them is NaN. */
INLINE LANES VARIANT(maximum)(LANES a, LANES b) { return _mm512_max_ps(a, b); }
INLINE LANES VARIANT(minimum)(LANES a, LANES b) { return _mm512_min_ps(a, b); }
/* yes where a <= limit, else no (also if a is NaN). */
INLINE LANES VARIANT(where_at_most)(LANES a, LANES limit, LANES yes, LANES no) {
    return _mm512_mask_blend_ps(_mm512_cmp_ps_mask(a, limit, _CMP_LE_OQ), no, yes);
}
/* a with the sign of b. */
INLINE LANES VARIANT(with_sign)(LANES a, LANES b) {
    LANES sign = _mm512_set1_ps(-0.0f);
    return _mm512_or_ps(_mm512_andnot_ps(sign, a), _mm512_and_ps(sign, b));
}
INLINE LANES VARIANT(rounded)(LANES a) {
    return _mm512_roundscale_ps(a, _MM_FROUND_TO_NEAREST_INT | _MM_FROUND_NO_EXC);
}
/* 2^a for whole a from -126 to 127. */
INLINE LANES VARIANT(power_of_two)(LANES a) {
    return _mm512_castsi512_ps(_mm512_slli_epi32(_mm512_add_epi32(_mm512_cvtps_epi32(a), _mm512_set1_epi32(127)), 23));
}
INLINE float VARIANT(lane_sum)(LANES a) {
    __m256 eight = _mm256_add_ps(_mm512_castps512_ps256(a), _mm512_extractf32x8_ps(a, 1));
    __m128 four = _mm_add_ps(_mm256_castps256_ps128(eight), _mm256_extractf128_ps(eight, 1));
    __m128 two = _mm_add_ps(four, _mm_movehl_ps(four, four));
    return _mm_cvtss_f32(_mm_add_ss(two, _mm_movehdup_ps(two)));
}
