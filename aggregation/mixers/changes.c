/* The changes of `codecs.deltas`. The compiler vectorizes the plain loops over one block. */

#include "kernels.h"

enum { CHANGE_BLOCK = 64, LEVELS = 7, MAX_HALF = 0x477fe000, MIN_NORMAL_HALF = 113 << 23, SIGN = INT32_MIN };

/* `kernels._change` writes it. A pointer that a pass does not need is NULL. */
typedef struct {
    int64_t num, threads;
    float *x;
    const float *error, *base;
    uint16_t *values;
    float *scale;
    uint8_t *levels;
} change;

/* Round to float16, and write the bits of that. Adding 2^13 times the entry's power of two drops the further digits. */
static inline float in_half(float a, int32_t *half) {
    int32_t sign = bits_of(a) & SIGN, size = bits_of(a) & ~SIGN;
    size = size < MAX_HALF ? size : MAX_HALF;
    int32_t power = size & 0x7f800000;
    power = power > MIN_NORMAL_HALF ? power : MIN_NORMAL_HALF;
    float large = float_of(power + (13 << 23)), sum = float_of(size) + large;
    *half = (int32_t)((uint32_t)sign >> 16) | (((power - MIN_NORMAL_HALF) >> 13) + bits_of(sum) - bits_of(large));
    return float_of(bits_of(sum - large) | sign);
}

static inline __attribute__((always_inline)) void round_block(const change *c, int64_t at, int64_t num) {
    float exact[CHANGE_BLOCK], v[CHANGE_BLOCK];
    int32_t q[CHANGE_BLOCK] = {0}, half[CHANGE_BLOCK];
    const float *x = c->x + at, *error = c->error;
    if (error) EACH(i, num) exact[i] = x[i] + error[at + i];
    else EACH(i, num) exact[i] = x[i];
    if (c->base) {
        const float *base = c->base + at;
        int32_t most = 0;
        EACH(i, num) {
            int32_t size = bits_of(v[i] = exact[i] - base[i]) & ~SIGN;
            most = size > most ? size : most;
        }
        float m = float_of(most), divisor = most ? m : 1, whole = 12582912; /* 1.5 * 2^23 has no digits after the point */
        EACH(i, num) q[i] = (int32_t)(v[i] / divisor * LEVELS + whole - whole);
        EACH(i, num) in_half(base[i] + (float)q[i] / LEVELS * m, half + i);
        uint8_t *restrict levels = c->levels + at / 2;
        c->scale[at / CHANGE_BLOCK] = m;
        EACH(i, CHANGE_BLOCK / 2) levels[i] = (q[2 * i] & 15) | (q[2 * i + 1] & 15) << 4;
    } else EACH(i, num) in_half(exact[i], half + i);
    uint16_t *values = c->values + at;
    EACH(i, num) values[i] = half[i];
}

static inline __attribute__((always_inline)) void add_block(const change *c, int64_t at, int64_t num) {
    int32_t q[CHANGE_BLOCK], half;
    const uint8_t *levels = c->levels + at / 2;
    const float *restrict base = c->base + at;
    float *restrict out = c->x + at, m = c->scale[at / CHANGE_BLOCK];
    EACH(i, CHANGE_BLOCK / 2) q[2 * i] = ((levels[i] & 15) ^ 8) - 8, q[2 * i + 1] = ((levels[i] >> 4) ^ 8) - 8;
    EACH(i, num) out[i] = in_half(base[i] + (float)q[i] / LEVELS * m, &half);
}

#ifdef IS_AVX2 /* The same for whole blocks with a base. The processor converts to float16. */
#include <immintrin.h>

enum { VECTORS = CHANGE_BLOCK / LANES, AHEAD = 8 * CHANGE_BLOCK };

static inline __m256i size8(vec a) { return (__m256i)((ivec)a & ~SIGN); }

static inline __m128i half8(vec a) {
    ivec size = (ivec)_mm256_min_epi32(size8(a), _mm256_set1_epi32(MAX_HALF));
    return _mm256_cvtps_ph((vec)(size | ((ivec)a & SIGN)), _MM_FROUND_TO_NEAREST_INT);
}

/* The largest of eight sizes, in each lane. */
static inline vec largest8(__m256i sizes) {
    sizes = _mm256_max_epi32(sizes, _mm256_permute2x128_si256(sizes, sizes, 1));
    sizes = _mm256_max_epi32(sizes, _mm256_shuffle_epi32(sizes, _MM_SHUFFLE(1, 0, 3, 2)));
    return (vec)_mm256_max_epi32(sizes, _mm256_shuffle_epi32(sizes, _MM_SHUFFLE(2, 3, 0, 1)));
}

/* Four vectors of levels as 16 bytes. Packing interleaves the halves of the vectors, and the permutation undoes that. */
static inline __m128i paired32(const __m256i *q) {
    __m256i bytes = _mm256_packs_epi16(_mm256_packs_epi32(q[0], q[1]), _mm256_packs_epi32(q[2], q[3]));
    bytes = _mm256_permutevar8x32_epi32(bytes, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
    __m256i pairs = _mm256_maddubs_epi16(bytes & _mm256_set1_epi8(15), _mm256_set1_epi16(16 << 8 | 1));
    return _mm_packus_epi16(_mm256_castsi256_si128(pairs), _mm256_extracti128_si256(pairs, 1));
}

static inline __attribute__((always_inline)) void prefetch_block(const float *block) {
    EACH(line, CHANGE_BLOCK / 16) __builtin_prefetch(block + 16 * line);
}

static inline void round_whole_block(const change c, int64_t at) {
    prefetch_block(c.x + at + AHEAD);
    prefetch_block(c.base + at + AHEAD);
    if (c.error) prefetch_block(c.error + at + AHEAD);
    vec exact[VECTORS];
    __m256i sizes = {0}, q[VECTORS];
    EACH(t, VECTORS) {
        int64_t i = at + t * LANES;
        exact[t] = c.error ? AT(c.x + i) + AT(c.error + i) : AT(c.x + i);
        sizes = _mm256_max_epi32(sizes, size8(exact[t] - AT(c.base + i)));
    }
    vec m = largest8(sizes), divisor = m[0] ? m : all(1);
    if (!isfinite(m[0])) return round_block(&c, at, CHANGE_BLOCK);
    vec steps = (vec){0, 1, 2, 3, 4, 5, 6, 7} / all(LEVELS) * m; /* by the size of a level */
    EACH(t, VECTORS) {
        int64_t i = at + t * LANES;
        q[t] = _mm256_cvtps_epi32((exact[t] - AT(c.base + i)) / divisor * all(LEVELS));
        ivec step = (ivec)_mm256_permutevar8x32_ps(steps, _mm256_abs_epi32(q[t])) | ((ivec)q[t] & SIGN);
        _mm_storeu_si128((__m128i *)(c.values + i), half8(AT(c.base + i) + (vec)step));
    }
    c.scale[at / CHANGE_BLOCK] = m[0];
    EACH(t, VECTORS / 4) _mm_storeu_si128((__m128i *)(c.levels + at / 2) + t, paired32(q + 4 * t));
}

static inline void add_whole_block(const change c, int64_t at) {
    prefetch_block(c.base + at + AHEAD);
    vec m = all(c.scale[at / CHANGE_BLOCK]);
    __m256i to_top = _mm256_setr_epi32(28, 24, 20, 16, 12, 8, 4, 0);
    EACH(t, VECTORS) {
        int64_t i = at + t * LANES;
        int32_t levels;
        memcpy(&levels, c.levels + i / 2, sizeof levels);
        __m256i q = _mm256_srai_epi32(_mm256_sllv_epi32(_mm256_set1_epi32(levels), to_top), 28);
        vec step = _mm256_cvtepi32_ps(q) / all(LEVELS) * m;
        AT(c.x + i) = _mm256_cvtph_ps(half8(AT(c.base + i) + step));
    }
}
#else
static inline void round_whole_block(const change c, int64_t at) { round_block(&c, at, CHANGE_BLOCK); }
static inline void add_whole_block(const change c, int64_t at) { add_block(&c, at, CHANGE_BLOCK); }
#endif

static int32_t round_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    const change c = *(const change *)with; /* a copy stays in registers */
    for (; from + CHANGE_BLOCK <= to; from += CHANGE_BLOCK) {
        if (c.base) round_whole_block(c, from);
        else round_block(with, from, CHANGE_BLOCK);
    }
    if (from < to) round_block(with, from, to - from);
    return 1;
}

static int32_t add_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    const change c = *(const change *)with;
    for (; from + CHANGE_BLOCK <= to; from += CHANGE_BLOCK) add_whole_block(c, from);
    if (from < to) add_block(with, from, to - from);
    return 1;
}

/* `in_threads` counts K + 1 vectors to choose the number of threads. */
static int32_t run_change(const change *c, job run) {
    return in_threads(&(neighbourhood){.K = 7, .threads = c->threads, .B = 1, .W = c->num}, run, c);
}

int32_t round_change(const change *c) { return run_change(c, round_job); }
int32_t add_change(const change *c) { return run_change(c, add_job); }
