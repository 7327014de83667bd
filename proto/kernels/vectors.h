/* Vector types and the operations that differ between instruction sets.
 *
 * On x86-64 only functions marked KERNEL or INLINE use AVX2, so the module loads on any processor
 * and can check for it at run time. Other architectures do not compile, and use numpy.
 */
#include <stdint.h>
#include <string.h>

#if defined(__FAST_MATH__)
#error "the kernels need IEEE arithmetic: do not compile them with -ffast-math"
#elif defined(__x86_64__)
#include <cpuid.h>
#include <immintrin.h>
#define INSTRUCTIONS "AVX2 and F16C"
#define VECTOR 32
#define KERNEL static __attribute__((target("avx2,f16c")))
#elif defined(__aarch64__) && defined(__AARCH64EL__)
#include <arm_neon.h>
#define INSTRUCTIONS "NEON"
#define VECTOR 16
#define KERNEL static
#else
#error "the kernels support x86-64 and aarch64"
#endif

#define INLINE KERNEL inline __attribute__((always_inline))

typedef float Floats __attribute__((vector_size(VECTOR)));
typedef uint32_t Bits __attribute__((vector_size(VECTOR)));

INLINE Bits load(const char *from) {
    Bits bits;
    memcpy(&bits, from, VECTOR);
    return bits;
}

INLINE void store(char *to, Bits bits) { memcpy(to, &bits, VECTOR); }

/* load_float16 and load_bfloat16 read VECTOR / 2 bytes. upper_halves packs the upper 16 bits of
 * each lane. stream stores past the cache, to an aligned address. */
#if defined(__x86_64__)

static inline int processor_supported(void) {
    unsigned a, b, c, d;
    return __builtin_cpu_supports("avx2") && __get_cpuid(1, &a, &b, &c, &d) && (c & bit_F16C);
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

#else

static inline int processor_supported(void) { return 1; }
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

#endif
