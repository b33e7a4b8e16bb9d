/* Eight floats in one AVX2 register, for code that all x86 processors share. neon.h has the same names. */

#define FOR_EIGHT __attribute__((target("avx2,fma")))

typedef __m256 eight_t;

#define eight_zero _mm256_setzero_ps
#define eight_broadcast _mm256_set1_ps
#define eight_load _mm256_loadu_ps
#define eight_load_aligned _mm256_load_ps
#define eight_store _mm256_storeu_ps
#define eight_lane(x, lane) (x)[lane]
#define eight_add _mm256_add_ps
#define eight_subtract _mm256_sub_ps
#define eight_multiply _mm256_mul_ps
/* x * y + z, rounded once. */
#define eight_multiply_add _mm256_fmadd_ps
/* The larger; the second if one of them is NaN. */
#define eight_maximum _mm256_max_ps
/* A mask of the lanes in which x > y, or x is NaN. */
#define eight_exceeds(x, y) _mm256_or_ps(_mm256_cmp_ps(x, y, _CMP_GT_OQ), _mm256_cmp_ps(x, x, _CMP_UNORD_Q))
#define eight_where(mask, yes, no) _mm256_blendv_ps(no, yes, mask)
/* Lanes that hold the bits of an int32. */
#define eight_integers(value) _mm256_castsi256_ps(_mm256_set1_epi32(value))
#define eight_store_integers(to, x) _mm256_storeu_si256((__m256i *)(to), _mm256_castps_si256(x))

/* Stops the compiler from loading a register again for each of its uses. */
#define keep_in_register(x) __asm__("" : "+v"(x))
