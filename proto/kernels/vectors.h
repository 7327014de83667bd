/* Vector types and the operations that differ between instruction sets.
 *
 * On x86-64 only functions marked KERNEL or INLINE use AVX2, so the module loads on any processor
 * and can check for it at run time. Other architectures do not compile, and use numpy.
 */
#include <stdbool.h>
#include <stdint.h>
#include <string.h>

#if defined(__FAST_MATH__)
#error "the kernels need IEEE arithmetic: do not compile them with -ffast-math"
#elif defined(__x86_64__)
#include <cpuid.h>
#include <immintrin.h>
#define INSTRUCTIONS "AVX2 and F16C"
#define VECTOR 32
#define KERNEL static __attribute__((target("avx2,f16c,popcnt")))
#elif defined(__aarch64__) && defined(__AARCH64EL__)
#include <arm_neon.h>
#define INSTRUCTIONS "NEON"
#define VECTOR 16
#define KERNEL static
#else
#error "the kernels support x86-64 and aarch64"
#endif

/* Set by tune_kernels while no kernel runs. It changes the speed, but no result. */
static bool streams_slowly;

#define INLINE KERNEL inline __attribute__((always_inline))

/* Both ends of a link must compute the same bits, whatever rounding mode a library has given their
 * threads. So a ROUNDING kernel is called within TO_NEAREST. It is never inlined, since compilers
 * move arithmetic across a change of the mode. */
#define ROUNDING KERNEL __attribute__((noinline))
#if defined(__x86_64__)
typedef uint32_t Mode;
#define ROUNDING_BITS 0x6000
#define READ_MODE(mode) __asm__ volatile("stmxcsr %0" : "=m"(mode))
#define WRITE_MODE(mode) __asm__ volatile("ldmxcsr %0" : : "m"(mode) : "memory")
#else
typedef uint64_t Mode;
#define ROUNDING_BITS 0xC00000
#define READ_MODE(mode) __asm__ volatile("mrs %0, fpcr" : "=r"(mode))
#define WRITE_MODE(mode) __asm__ volatile("msr fpcr, %0" : : "r"(mode) : "memory")
#endif
#define TO_NEAREST(call)                            \
    do {                                            \
        Mode own;                                   \
        READ_MODE(own);                             \
        Mode nearest = own & ~(Mode)ROUNDING_BITS;  \
        if (own != nearest) WRITE_MODE(nearest);    \
        call;                                       \
        if (own != nearest) WRITE_MODE(own);        \
    } while (0)

typedef float Floats __attribute__((vector_size(VECTOR)));
typedef uint32_t Bits __attribute__((vector_size(VECTOR)));
typedef int32_t Signed __attribute__((vector_size(VECTOR)));
typedef uint16_t Halves __attribute__((vector_size(VECTOR)));
typedef int16_t SignedHalves __attribute__((vector_size(VECTOR)));
typedef uint8_t Bytes __attribute__((vector_size(VECTOR)));

INLINE Bits load(const char *from) {
    Bits bits;
    memcpy(&bits, from, VECTOR);
    return bits;
}

INLINE void store(char *to, Bits bits) { memcpy(to, &bits, VECTOR); }

/* load_float16 and load_bfloat16 read VECTOR / 2 bytes. upper_halves packs the upper 16 bits of
 * each lane. stream stores past the cache, to an aligned address. subtract8 stops at zero.
 * nonzero_bytes has a bit for each byte. shuffle8 moves 8 bytes; an index of 0x80 gives zero.
 * shuffle32 does the same with 32-bit lanes, and sign_bits has the highest bit of each such lane.
 * shuffle16 moves 16 bytes. nonzero_halves has a bit for each 16-bit lane of two vectors.
 * swap_halves exchanges the upper half of each 32-bit lane of `a` with the lower half of `b`, and
 * swap_bytes does the same in 16-bit lanes. */
#if defined(__x86_64__)

static inline int processor_supported(void) {
    unsigned a, b, c, d;
    return __builtin_cpu_supports("avx2") && __get_cpuid(1, &a, &b, &c, &d) && (c & bit_F16C) &&
           (c & bit_POPCNT);
}
/* Choose the loops for this processor, or else those that every supported one can run. */
static inline void tune_kernels(bool is_tuned) {
    const unsigned model_bits = 0x0FFF0FF0, skylake_server = 0x50650; /* also Cascade Lake */
    unsigned a, b, c, d;
    streams_slowly = is_tuned && __get_cpuid(1, &a, &b, &c, &d) && (a & model_bits) == skylake_server;
}
INLINE Floats load_float16(const char *from) {
    return (Floats)_mm256_cvtph_ps(_mm_loadu_si128((const void *)from));
}
INLINE Floats load_bfloat16(const char *from) {
    return (Floats)((Bits)_mm256_cvtepu16_epi32(_mm_loadu_si128((const void *)from)) << 16);
}
INLINE Bits round_float16(Floats first, Floats second) {
    return (Bits)_mm256_setr_m128i(_mm256_cvtps_ph((__m256)first, _MM_FROUND_TO_NEAREST_INT),
                                   _mm256_cvtps_ph((__m256)second, _MM_FROUND_TO_NEAREST_INT));
}
INLINE Bits upper_halves(Bits first, Bits second) {
    __m256i packed = _mm256_packus_epi32((__m256i)(first >> 16), (__m256i)(second >> 16));
    return (Bits)_mm256_permute4x64_epi64(packed, 0xD8);
}
INLINE Bits max16(Bits a, Bits b) { return (Bits)_mm256_max_epu16((__m256i)a, (__m256i)b); }
INLINE void stream(char *to, Bits bits) { _mm256_stream_si256((void *)to, (__m256i)bits); }
INLINE void end_streaming(void) { _mm_sfence(); }
INLINE bool is_zero(Bits a) { return _mm256_testz_si256((__m256i)a, (__m256i)a); }
INLINE Bytes max8(Bytes a, Bytes b) { return (Bytes)_mm256_max_epu8((__m256i)a, (__m256i)b); }
INLINE Bytes min8(Bytes a, Bytes b) { return (Bytes)_mm256_min_epu8((__m256i)a, (__m256i)b); }
INLINE Bytes subtract8(Bytes a, Bytes b) { return (Bytes)_mm256_subs_epu8((__m256i)a, (__m256i)b); }
INLINE uint32_t nonzero_bytes(Bytes a) { return ~(uint32_t)_mm256_movemask_epi8((__m256i)(a == 0)); }
INLINE uint8_t largest_byte(Bytes a) {
    __m128i most = _mm_max_epu8(_mm256_castsi256_si128((__m256i)a),
                                _mm256_extracti128_si256((__m256i)a, 1));
    most = _mm_max_epu8(most, _mm_slli_epi16(most, 8));
    return ~_mm_cvtsi128_si32(_mm_minpos_epu16(~most)) >> 8;
}
INLINE void swap_halves(Bits *a, Bits *b) {
    Bits lower = (Bits)_mm256_blend_epi16((__m256i)*a, (__m256i)(*b << 16), 0xAA);
    *b = (Bits)_mm256_blend_epi16((__m256i)(*a >> 16), (__m256i)*b, 0xAA);
    *a = lower;
}
INLINE void swap_bytes(Bits *a, Bits *b) {
    Halves x = (Halves)*a, y = (Halves)*b;
    *a = (Bits)((x & 0xFF) | y << 8);
    *b = (Bits)(x >> 8 | (y & 0xFF00));
}
INLINE void shuffle8(char *to, const char *from, const uint8_t *indices) {
    _mm_storel_epi64((void *)to, _mm_shuffle_epi8(_mm_loadl_epi64((const void *)from),
                                                  _mm_loadl_epi64((const void *)indices)));
}
INLINE Bits shuffle32(Bits a, const uint8_t *indices) {
    __m256i lanes = _mm256_cvtepi8_epi32(_mm_loadl_epi64((const void *)indices));
    return (Bits)_mm256_permutevar8x32_epi32((__m256i)a, lanes) & ~(Bits)((Signed)lanes >> 31);
}
INLINE unsigned sign_bits(Bits a) { return _mm256_movemask_ps((__m256)a); }
INLINE void shuffle16(char *to, const char *from, const uint8_t *indices) {
    _mm_storeu_si128((void *)to, _mm_shuffle_epi8(_mm_loadu_si128((const void *)from),
                                                  _mm_loadu_si128((const void *)indices)));
}
INLINE uint32_t nonzero_halves(Bits a, Bits b) {
    __m256i packed = _mm256_packs_epi16((__m256i)a, (__m256i)b);
    return nonzero_bytes((Bytes)_mm256_permute4x64_epi64(packed, 0xD8));
}

#else

static inline int processor_supported(void) { return 1; }
static inline void tune_kernels(bool is_tuned) {
    (void)is_tuned;
    streams_slowly = false;
}
INLINE Floats load_float16(const char *from) {
    return (Floats)vcvt_f32_f16(vreinterpret_f16_u8(vld1_u8((const uint8_t *)from)));
}
INLINE Floats load_bfloat16(const char *from) {
    return (Floats)vshll_n_u16(vreinterpret_u16_u8(vld1_u8((const uint8_t *)from)), 16);
}
INLINE Bits round_float16(Floats first, Floats second) {
    return (Bits)vcvt_high_f16_f32(vcvt_f16_f32((float32x4_t)first), (float32x4_t)second);
}
INLINE Bits upper_halves(Bits first, Bits second) {
    return (Bits)vuzp2q_u16((uint16x8_t)first, (uint16x8_t)second);
}
INLINE Bits max16(Bits a, Bits b) { return (Bits)vmaxq_u16((uint16x8_t)a, (uint16x8_t)b); }
INLINE void stream(char *to, Bits bits) { store(to, bits); }
INLINE void end_streaming(void) {}
INLINE bool is_zero(Bits a) { return !vmaxvq_u32((uint32x4_t)a); }
INLINE Bytes max8(Bytes a, Bytes b) { return (Bytes)vmaxq_u8((uint8x16_t)a, (uint8x16_t)b); }
INLINE Bytes min8(Bytes a, Bytes b) { return (Bytes)vminq_u8((uint8x16_t)a, (uint8x16_t)b); }
INLINE Bytes subtract8(Bytes a, Bytes b) { return (Bytes)vqsubq_u8((uint8x16_t)a, (uint8x16_t)b); }
INLINE uint32_t nonzero_bytes(Bytes a) {
    const Bytes weights = {1, 2, 4, 8, 16, 32, 64, 128, 1, 2, 4, 8, 16, 32, 64, 128};
    uint8x16_t bits = (uint8x16_t)((Bytes)(a != 0) & weights);
    return vaddv_u8(vget_low_u8(bits)) | vaddv_u8(vget_high_u8(bits)) << 8;
}
INLINE uint8_t largest_byte(Bytes a) { return vmaxvq_u8((uint8x16_t)a); }
INLINE void swap_halves(Bits *a, Bits *b) {
    uint16x8x2_t swapped = vtrnq_u16((uint16x8_t)*a, (uint16x8_t)*b);
    *a = (Bits)swapped.val[0], *b = (Bits)swapped.val[1];
}
INLINE void swap_bytes(Bits *a, Bits *b) {
    uint8x16x2_t swapped = vtrnq_u8((uint8x16_t)*a, (uint8x16_t)*b);
    *a = (Bits)swapped.val[0], *b = (Bits)swapped.val[1];
}
INLINE void shuffle8(char *to, const char *from, const uint8_t *indices) {
    vst1_u8((uint8_t *)to, vtbl1_u8(vld1_u8((const uint8_t *)from), vld1_u8(indices)));
}
INLINE Bits shuffle32(Bits a, const uint8_t *indices) {
    Bits offsets = (Bits)vmovl_u16(vget_low_u16(vmovl_u8(vqshl_n_u8(vld1_u8(indices), 2))));
    return (Bits)vqtbl1q_u8((uint8x16_t)a, (uint8x16_t)(offsets * 0x01010101 | 0x03020100));
}
INLINE unsigned sign_bits(Bits a) { return vaddvq_u32((uint32x4_t)(a >> 31 << (Bits){0, 1, 2, 3})); }
INLINE void shuffle16(char *to, const char *from, const uint8_t *indices) {
    store(to, (Bits)vqtbl1q_u8((uint8x16_t)load(from), vld1q_u8(indices)));
}
INLINE uint32_t nonzero_halves(Bits a, Bits b) {
    return nonzero_bytes((Bytes)vqmovn_high_u16(vqmovn_u16((uint16x8_t)a), (uint16x8_t)b));
}

#endif
