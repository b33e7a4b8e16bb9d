/* Eight floats in two NEON registers, and sixteen in four. Each operation gives the same bits as in eight.h and avx2.h,
 * except that a NaN may have another sign and payload. */

#define VARIANT(name) name##_neon
#define FOR_VARIANT
#define FOR_EIGHT
#define INLINE static inline __attribute__((always_inline))
/* The 32 registers hold as many numbers as the sixteen of AVX2, so the tiles are the same. */
#define DOT_ROWS 2
#define DOT_OUTPUTS 6
#define SUM_ROWS 6
#define SUM_BLOCKS 1
#define PLANE_BLOCKS 1
/* ARM's arithmetic has no operands in memory, so a compiler gains nothing by loading a register again. */
#define keep_in_register(x)

/* ---- one register ----------------------------------------------------------------------------------- */

typedef float32x4_t four_t;

/* vmaxq_f32 and vminq_f32 treat NaN and signed zeros in another way than x86. */
INLINE four_t four_maximum(four_t x, four_t y) {
    uint32x4_t is_larger = vcgtq_f32(x, y);
    __asm__("" : "+w"(is_larger)); /* or clang makes a vmaxq_f32 of it if x is 0, and a ReLU loses the sign of -0 */
    return vbslq_f32(is_larger, x, y);
}
INLINE four_t four_minimum(four_t x, four_t y) { return vbslq_f32(vcltq_f32(x, y), x, y); }
INLINE four_t four_at_most(four_t x, four_t y) { return vreinterpretq_f32_u32(vcleq_f32(x, y)); }
INLINE four_t four_exceeds(four_t x, four_t y) {
    return vreinterpretq_f32_u32(vornq_u32(vcgtq_f32(x, y), vceqq_f32(x, x)));
}
INLINE four_t four_where(four_t mask, four_t yes, four_t no) { return vbslq_f32(vreinterpretq_u32_f32(mask), yes, no); }
INLINE four_t four_power_of_two(four_t x) {
    return vreinterpretq_f32_s32(vshlq_n_s32(vaddq_s32(vcvtnq_s32_f32(x), vdupq_n_s32(127)), 23));
}
/* NEON has no masks for loads and stores, so the last 0 to 3 numbers of a row are moved one by one. A call of memcpy
 * would overwrite the registers of a tile. */
INLINE four_t four_load_first(const float *from, int count) {
    four_t x = vdupq_n_f32(0.0f);
    if (count > 0)
        x = vld1q_lane_f32(from, x, 0);
    if (count > 1)
        x = vld1q_lane_f32(from + 1, x, 1);
    return count > 2 ? vld1q_lane_f32(from + 2, x, 2) : x;
}
INLINE void four_store_first(float *to, int count, four_t x) {
    if (count > 0)
        vst1q_lane_f32(to, x, 0);
    if (count > 1)
        vst1q_lane_f32(to + 1, x, 1);
    if (count > 2)
        vst1q_lane_f32(to + 2, x, 2);
}

/* ---- two registers ---------------------------------------------------------------------------------- */

typedef struct {
    four_t a, b;
} eight_t;
/* Apply an operation to both halves of its arguments. */
#define HALVES_1(type, operation, x) ((type){operation(x.a), operation(x.b)})
#define HALVES_2(type, operation, x, y) ((type){operation(x.a, y.a), operation(x.b, y.b)})
#define HALVES_3(type, operation, x, y, z) ((type){operation(x.a, y.a, z.a), operation(x.b, y.b, z.b)})

INLINE eight_t eight_broadcast(float x) { return (eight_t){vdupq_n_f32(x), vdupq_n_f32(x)}; }
INLINE eight_t eight_zero(void) { return eight_broadcast(0.0f); }
INLINE eight_t eight_load(const float *from) { return (eight_t){vld1q_f32(from), vld1q_f32(from + 4)}; }
#define eight_load_aligned eight_load
INLINE void eight_store(float *to, eight_t x) {
    vst1q_f32(to, x.a);
    vst1q_f32(to + 4, x.b);
}
INLINE float eight_lane(eight_t x, int lane) { return lane < 4 ? x.a[lane] : x.b[lane - 4]; }
INLINE eight_t eight_add(eight_t x, eight_t y) { return HALVES_2(eight_t, vaddq_f32, x, y); }
INLINE eight_t eight_subtract(eight_t x, eight_t y) { return HALVES_2(eight_t, vsubq_f32, x, y); }
INLINE eight_t eight_multiply(eight_t x, eight_t y) { return HALVES_2(eight_t, vmulq_f32, x, y); }
INLINE eight_t eight_divide(eight_t x, eight_t y) { return HALVES_2(eight_t, vdivq_f32, x, y); }
INLINE eight_t eight_multiply_add(eight_t x, eight_t y, eight_t z) { return HALVES_3(eight_t, vfmaq_f32, z, x, y); }
INLINE eight_t eight_maximum(eight_t x, eight_t y) { return HALVES_2(eight_t, four_maximum, x, y); }
INLINE eight_t eight_minimum(eight_t x, eight_t y) { return HALVES_2(eight_t, four_minimum, x, y); }
INLINE eight_t eight_at_most(eight_t x, eight_t y) { return HALVES_2(eight_t, four_at_most, x, y); }
INLINE eight_t eight_exceeds(eight_t x, eight_t y) { return HALVES_2(eight_t, four_exceeds, x, y); }
INLINE eight_t eight_where(eight_t mask, eight_t yes, eight_t no) {
    return HALVES_3(eight_t, four_where, mask, yes, no);
}
INLINE eight_t eight_rounded(eight_t x) { return HALVES_1(eight_t, vrndnq_f32, x); }
INLINE eight_t eight_power_of_two(eight_t x) { return HALVES_1(eight_t, four_power_of_two, x); }
INLINE eight_t eight_integers(int32_t value) {
    const four_t x = vreinterpretq_f32_s32(vdupq_n_s32(value));
    return (eight_t){x, x};
}
INLINE void eight_store_integers(int32_t *to, eight_t x) {
    vst1q_s32(to, vreinterpretq_s32_f32(x.a));
    vst1q_s32(to + 4, vreinterpretq_s32_f32(x.b));
}

/* ---- four registers --------------------------------------------------------------------------------- */

typedef struct {
    eight_t a, b;
} VARIANT(lanes);
#define LANES VARIANT(lanes)

#define PARTS 2
#define PART eight_t
#define part_zero eight_zero
#define part_load eight_load
#define part_multiply_add eight_multiply_add
#define joined(first, last) ((LANES){first, last})

INLINE LANES VARIANT(load)(const float *from) { return joined(eight_load(from), eight_load(from + 8)); }
INLINE LANES VARIANT(load_first)(const float *from, int count) {
    if (count == 16)
        return VARIANT(load)(from);
    const four_t rest = four_load_first(from + (count & 12), count & 3), zero = vdupq_n_f32(0.0f);
    if (count >= 12)
        return (LANES){eight_load(from), {vld1q_f32(from + 8), rest}};
    if (count >= 8)
        return (LANES){eight_load(from), {rest, zero}};
    return count >= 4 ? (LANES){{vld1q_f32(from), rest}, {zero, zero}} : (LANES){{rest, zero}, {zero, zero}};
}
INLINE void VARIANT(store)(float *to, LANES x) {
    eight_store(to, x.a);
    eight_store(to + 8, x.b);
}
INLINE void VARIANT(store_first)(float *to, int count, LANES x) {
    if (count == 16) {
        VARIANT(store)(to, x);
        return;
    }
    four_t rest = x.a.a;
    if (count >= 4)
        vst1q_f32(to, x.a.a), rest = x.a.b;
    if (count >= 8)
        vst1q_f32(to + 4, x.a.b), rest = x.b.a;
    if (count >= 12)
        vst1q_f32(to + 8, x.b.a), rest = x.b.b;
    four_store_first(to + (count & 12), count & 3, rest);
}
INLINE LANES VARIANT(broadcast)(float x) { return joined(eight_broadcast(x), eight_broadcast(x)); }
INLINE LANES VARIANT(add)(LANES x, LANES y) { return HALVES_2(LANES, eight_add, x, y); }
INLINE LANES VARIANT(subtract)(LANES x, LANES y) { return HALVES_2(LANES, eight_subtract, x, y); }
INLINE LANES VARIANT(multiply)(LANES x, LANES y) { return HALVES_2(LANES, eight_multiply, x, y); }
INLINE LANES VARIANT(divide)(LANES x, LANES y) { return HALVES_2(LANES, eight_divide, x, y); }
INLINE LANES VARIANT(multiply_add)(LANES x, LANES y, LANES z) { return HALVES_3(LANES, eight_multiply_add, x, y, z); }
INLINE LANES VARIANT(maximum)(LANES x, LANES y) { return HALVES_2(LANES, eight_maximum, x, y); }
INLINE LANES VARIANT(minimum)(LANES x, LANES y) { return HALVES_2(LANES, eight_minimum, x, y); }
INLINE LANES VARIANT(where_at_most)(LANES x, LANES limit, LANES yes, LANES no) {
    const LANES mask = HALVES_2(LANES, eight_at_most, x, limit);
    return HALVES_3(LANES, eight_where, mask, yes, no);
}
INLINE LANES VARIANT(with_sign)(LANES x, LANES y) {
    const LANES sign = VARIANT(broadcast)(-0.0f);
    return HALVES_3(LANES, eight_where, sign, y, x);
}
INLINE LANES VARIANT(rounded)(LANES x) { return HALVES_1(LANES, eight_rounded, x); }
INLINE LANES VARIANT(power_of_two)(LANES x) { return HALVES_1(LANES, eight_power_of_two, x); }
/* Lane i is added to lane i + 8, then i + 4, i + 2 and i + 1. vaddvq_f32 would add neighbours first. */
INLINE float VARIANT(lane_sum)(LANES x) {
    const eight_t eight = eight_add(x.a, x.b);
    const four_t four = vaddq_f32(eight.a, eight.b);
    return vpadds_f32(vadd_f32(vget_low_f32(four), vget_high_f32(four)));
}
