/* SHA-256 of up to 16 chunks at once, one in each lane of AVX-512. The names are those of FIPS 180-4, section 6.2. */

#include <stdint.h>
#include <string.h>

#ifdef __x86_64__
#include <cpuid.h>
#include <immintrin.h>

enum { LANES = 16, BLOCK = 64 };
typedef uint32_t words __attribute__((vector_size(4 * LANES)));
#define EACH(i, to) for (int64_t i = 0; i < (to); i++)
#define ROTR(x, n) ((x) >> (n) | (x) << (32 - (n)))
#define AVX512 __attribute__((target("avx512f")))

static const uint32_t H0[8] = {
    0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19,
};
static const uint32_t K[64] = {
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2,
};

/* Add one block of each lane to the hashes H. W has the last 16 words of the message schedule. */
AVX512 static inline void compress(words *H, words *W) {
    words a = H[0], b = H[1], c = H[2], d = H[3], e = H[4], f = H[5], g = H[6], h = H[7];
#pragma GCC unroll 64
    EACH(t, 64) {
        if (t >= 16) {
            words x = W[(t - 15) % 16], y = W[(t - 2) % 16];
            W[t % 16] += (ROTR(x, 7) ^ ROTR(x, 18) ^ x >> 3) + W[(t - 7) % 16] + (ROTR(y, 17) ^ ROTR(y, 19) ^ y >> 10);
        }
        words T1 = h + (ROTR(e, 6) ^ ROTR(e, 11) ^ ROTR(e, 25)) + ((e & f) ^ (~e & g)) + K[t] + W[t % 16];
        words T2 = (ROTR(a, 2) ^ ROTR(a, 13) ^ ROTR(a, 22)) + ((a & b) ^ (a & c) ^ (b & c));
        h = g, g = f, f = e, e = d + T1, d = c, c = b, b = a, a = T1 + T2;
    }
    H[0] += a, H[1] += b, H[2] += c, H[3] += d, H[4] += e, H[5] += f, H[6] += g, H[7] += h;
}

/* Turn a block in each row into a block in each lane, with big-endian words. Four perfect shuffles transpose it. */
AVX512 static inline void to_lanes(words *W) {
    const words low = {0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23};
    EACH(shuffle, 4) {
        __m512i rows[LANES];
        EACH(i, LANES) rows[i] = (__m512i)W[i];
        EACH(i, LANES) W[i] = (words)_mm512_permutex2var_epi32(rows[i / 2], (__m512i)(i % 2 ? low + 8 : low), rows[i / 2 + 8]);
    }
    EACH(i, LANES) W[i] = (ROTR(W[i], 8) & 0xff00ff00) | (ROTR(W[i], 24) & 0x00ff00ff);
}

/* Write 32 bytes for each of `count` adjacent chunks. Their size is a multiple of BLOCK. */
AVX512 void hash_chunks(const uint8_t *data, int32_t count, int32_t size, uint8_t *out) {
    words H[8], W[16], zero = {0};
    EACH(i, 8) H[i] = zero + H0[i];
    for (int64_t at = 0; at < size; at += BLOCK) {
        EACH(lane, LANES) memcpy(W + lane, data + (lane < count ? lane : 0) * size + at, BLOCK);
        to_lanes(W);
        compress(H, W);
    }
    words padding[16] = {[0] = zero + 0x80000000, [14] = zero + ((uint32_t)size >> 29), [15] = zero + ((uint32_t)size << 3)};
    compress(H, padding);
    EACH(lane, count) EACH(i, 32) out[32 * lane + i] = H[i / 4][lane] >> (24 - i % 4 * 8);
}

/* hashlib is fast enough on a processor with instructions for SHA. */
int32_t runs_here(void) {
    unsigned eax, ebx, ecx, edx;
    return __builtin_cpu_supports("avx512f") && __get_cpuid_count(7, 0, &eax, &ebx, &ecx, &edx) && !(ebx & bit_SHA);
}
#else
int32_t runs_here(void) { return 0; }
#endif
