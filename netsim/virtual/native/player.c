/* Local steps and mixing of many small perceptrons, one model after the other, each in the first-level cache.

A plan (`plan.h`) is played in the order in which it was written. Nothing here is left to the compiler's taste: sums have
their order, products and sums are fused where `fma8` says so, and the exponential function is ours. So the same plan gives
the same bytes on every machine that has fused products.

    forward    a_0 = x,  a_l = relu(W_l a_{l-1} + b_l),  p = softmax of the last layer without relu
    backward   d = (p - e(y)) * rate / N,  V_l <- m V_l - d_l a_{l-1}^T,  d_{l-1} = (W_l^T d_l) where a_{l-1} > 0
    step       W_l <- W_l + V_l,  V_l = 0 at the beginning of a round; without momentum W_l takes the place of V_l

With weight decay, or a velocity that is kept, V has no factor `rate`:  V <- m V - decay W - gradient,  W <- W + rate V.

A model is a row of floats: of the first layer the weights by input [I][P], of later ones by output [O][P], P being a number
of units rounded up to 16, and behind each layer its biases [P]. What fills up is 0 and stays 0. */

#include "plan.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#if defined(__AVX2__) && defined(__FMA__)
#include <immintrin.h>
#endif

typedef float vec __attribute__((vector_size(32), aligned(4)));
typedef int32_t ivec __attribute__((vector_size(32), aligned(4)));
#define AT(p) (*(vec *)(p))
#define EACH(i, to) for (int32_t i = 0; i < (to); i++)

enum { LANES = 8, UNITS = 16, SAMPLES = 8, WIDE = 64 };

typedef struct {
    int32_t num_in, num_out; /* as the task has them */
    int64_t weight, bias;    /* where they begin in a row */
} layer;

typedef struct {
    float *models; /* [rows][stride] */
    double *size;  /* norm of each row; negative: not known */
    int64_t stride;
    const layer *layers;
    const float *inputs;    /* [samples][layers[0].num_in] */
    const int64_t *targets; /* [samples] */
    const int64_t *shares;  /* numbers of samples, peer after peer */
    const int64_t *first_share;
    const uint8_t *names; /* what the seed of a peer's draws begins with, peer after peer */
    const int64_t *first_name;
    const int32_t *num_steps; /* by peer; 0: it has no data */
    const double *rates; /* learning rate by round */
    double *losses;      /* by peer */
    double momentum;     /* m */
    double max_growth;   /* a neighbour's norm over one's own (or 1): who has more is refused */
    double decay;        /* weight decay */
    float *velocities;   /* [peers][stride]; NULL: momentum restarts in each round */
    float *publics;      /* CHOCO: the public copy of each row, [rows][stride]; otherwise NULL */
    double *public_size; /* its norm; negative: this row has not been sent */
    double gamma;
    float *masses;   /* push-sum: the weight of each row; otherwise NULL */
    double *trained; /* [stride]: what local steps have added to the sum of weight times model */
    int64_t num_refused;
    int32_t num_layers, batch_size, is_uniform, num_sent; /* `num_sent`: k of CHOCO's top-k */
} player;

typedef struct {              /* copies of models for measurements, made right after local steps and after mixing */
    float *models;            /* [room][stride] */
    int64_t *entries;         /* the entry of the plan that produced each; ~entry for a mixed model of `pushes` */
    const uint8_t *is_wanted; /* by peer */
    int32_t every, has_trained, room, num;
} copies;

static inline vec fma8(vec a, vec b, vec c) {
#if defined(__AVX2__) && defined(__FMA__)
    return (vec)_mm256_fmadd_ps((__m256)a, (__m256)b, (__m256)c);
#elif defined(__ARM_FEATURE_FMA)
    vec r;
    EACH(i, LANES) r[i] = __builtin_fmaf(a[i], b[i], c[i]);
    return r;
#else
    return a * b + c;
#endif
}

static inline vec sqrt8(vec a) {
#if defined(__AVX2__) && defined(__FMA__)
    return (vec)_mm256_sqrt_ps((__m256)a);
#else
    EACH(i, LANES) a[i] = sqrtf(a[i]);
    return a;
#endif
}

static inline vec all(float a) { return (vec){a, a, a, a, a, a, a, a}; }
static inline vec where(ivec is, vec a) { return (vec)((ivec)a & is); }
static inline float sum8(vec a) { return ((a[0] + a[4]) + (a[1] + a[5])) + ((a[2] + a[6]) + (a[3] + a[7])); }
static inline int32_t filled(int32_t num) { return (num + UNITS - 1) / UNITS * UNITS; }

/* `sum8` of each argument. */
static inline vec sums8(vec a, vec b, vec c, vec d, vec e, vec f, vec g, vec h) {
#if defined(__AVX2__) && defined(__FMA__)
#define HALVES(x, y) (_mm256_permute2f128_ps((__m256)x, (__m256)y, 0x21) + _mm256_blend_ps((__m256)x, (__m256)y, 0xf0))
    return (vec)_mm256_hadd_ps(_mm256_hadd_ps(HALVES(a, e), HALVES(b, f)), _mm256_hadd_ps(HALVES(c, g), HALVES(d, h)));
#else
    return (vec){sum8(a), sum8(b), sum8(c), sum8(d), sum8(e), sum8(f), sum8(g), sum8(h)};
#endif
}

/* e^x for x <= 0, as in Cephes: x = k ln 2 + r, and a polynomial in r. */
static inline vec exp8(vec x) {
    const float magic = 12582912.0f; /* 1.5 * 2^23: rounds to a whole number */
    ivec fits = x > all(-87.0f);
    x = where(fits, x);
    vec k = fma8(x, all(1.44269504f), all(magic)) - magic;
    vec r = fma8(k, all(2.12194440e-4f), fma8(k, all(-0.693359375f), x));
    vec p = all(1.9875691500e-4f);
    p = fma8(p, r, all(1.3981999507e-3f));
    p = fma8(p, r, all(8.3334519073e-3f));
    p = fma8(p, r, all(4.1665795894e-2f));
    p = fma8(p, r, all(1.6666665459e-1f));
    p = fma8(p, r, all(5.0000001201e-1f));
    p = fma8(p, r * r, r + 1.0f);
    ivec power = ((ivec)(k + magic) - (ivec)all(magic) + 127) << 23; /* the last bits of the sum are k */
    return where(fits, p * (vec)power);
}

/* Draws ------------------------------------------------------------------------------------------------------------- */

static inline uint64_t turned(uint64_t a, int by) { return a >> by | a << (64 - by); }

/* BLAKE2b of up to 256 bytes, 8 bytes long, with the purpose of `aggregation.seeding.derived_seed`. */
static uint64_t hashed(const uint8_t *data, int64_t size) {
    static const uint64_t start[8] = {0x6a09e667f3bcc908, 0xbb67ae8584caa73b, 0x3c6ef372fe94f82b, 0xa54ff53a5f1d36f1,
                                      0x510e527fade682d1, 0x9b05688c2b3e6c1f, 0x1f83d9abfb41bd6b, 0x5be0cd19137e2179};
    static const uint8_t order[12][16] = {
        {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}, {14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3},
        {11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4}, {7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8},
        {9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13}, {2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9},
        {12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11}, {13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10},
        {6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5}, {10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0},
        {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}, {14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3}};
    uint64_t h[8], v[16], m[16], purpose[2];
    memcpy(h, start, sizeof h);
    memcpy(purpose, "aggregation/rng1", 16);
    h[0] ^= 0x01010008;
    h[6] ^= purpose[0];
    h[7] ^= purpose[1];
    for (int64_t done = 0; done == 0 || done < size;) {
        int64_t now = size - done < 128 ? size - done : 128;
        memset(m, 0, sizeof m);
        memcpy(m, data + done, now);
        done += now;
        memcpy(v, h, sizeof h);
        memcpy(v + 8, start, sizeof start);
        v[12] ^= (uint64_t)done;
        if (done == size) v[14] = ~v[14];
        EACH(round, 12) {
            EACH(i, 8) {
                uint64_t *a = v + i % 4, *b = v + 4 + (i + i / 4) % 4, *c = v + 8 + (i + i / 4 * 2) % 4,
                         *d = v + 12 + (i + i / 4 * 3) % 4;
                *a += *b + m[order[round][2 * i]];
                *d = turned(*d ^ *a, 32);
                *c += *d;
                *b = turned(*b ^ *c, 24);
                *a += *b + m[order[round][2 * i + 1]];
                *d = turned(*d ^ *a, 16);
                *c += *d;
                *b = turned(*b ^ *c, 63);
            }
        }
        EACH(i, 8) h[i] ^= v[i] ^ v[i + 8];
    }
    return __builtin_bswap64(h[0]);
}

static uint8_t *part(uint8_t *to, const char *type, const char *text) {
    uint32_t size = (uint32_t)strlen(text), length = __builtin_bswap32(size);
    to = (uint8_t *)memcpy(to, type, strlen(type)) + strlen(type);
    to = (uint8_t *)memcpy(to, &length, 4) + 4;
    return (uint8_t *)memcpy(to, text, size) + size;
}

static const char *number(char *end, int32_t value) {
    *end = 0;
    do *--end = (char)('0' + value % 10);
    while (value /= 10);
    return end;
}

/* The order in which a peer takes its samples in an epoch: `torch.randperm` with the generator of the trainer. */
static void draw(const player *p, int32_t peer, int32_t round, int32_t epoch, int32_t num, int32_t *order) {
    uint8_t said[512], *end = said;
    char digits[12], purpose[40] = "batches of epoch ";
    int64_t size = p->first_name[peer + 1] - p->first_name[peer];
    end = (uint8_t *)memcpy(end, p->names + p->first_name[peer], size) + size;
    end = part(end, "int", number(digits + 11, round));
    strcat(purpose, number(digits + 11, epoch));
    end = part(end, "str", purpose);
    uint32_t state[624], known = num < 227 ? 398 + (uint32_t)num : 624; /* more is not looked at */
    state[0] = (uint32_t)hashed(said, end - said);
    for (uint32_t i = 1; i < known; i++) state[i] = 1812433253u * (state[i - 1] ^ state[i - 1] >> 30) + i;
    EACH(i, num) order[i] = i;
    for (int32_t i = 0, at = 0; i < num - 1; i++, at = at == 623 ? 0 : at + 1) { /* MT19937 */
        uint32_t both = (state[at] & 0x80000000u) | (state[(at + 1) % 624] & 0x7fffffffu);
        uint32_t y = state[at] = state[(at + 397) % 624] ^ both >> 1 ^ (both & 1 ? 0x9908b0dfu : 0);
        y ^= y >> 11;
        y ^= y << 7 & 0x9d2c5680u;
        y ^= y << 15 & 0xefc60000u;
        y ^= y >> 18;
        int32_t other = i + (int32_t)(y % (uint32_t)(num - i)), kept = order[i];
        order[i] = order[other];
        order[other] = kept;
    }
}

/* Layers; N samples, a multiple of SAMPLES ---------------------------------------------------------------------------- */

/* Which inputs are not 0 in all samples: of pictures, often half. */
static int32_t used_inputs(const float *const *x, int32_t N, int32_t I, int32_t *used) {
    int32_t num = 0;
    for (int32_t i = 0; i < I; i += LANES) {
        int32_t width = I - i < LANES ? I - i : LANES, is[LANES] = {0};
        if (width == LANES) {
            ivec found = {0};
            EACH(n, N) found |= AT(x[n] + i) != 0.0f;
            memcpy(is, &found, sizeof is);
        } else {
            EACH(n, N) EACH(j, width) is[j] |= x[n][i + j] != 0.0f;
        }
        EACH(j, width) {
            used[num] = i + j;
            num += is[j] != 0;
        }
    }
    return num;
}

static void first_forward(const float *const *x, int32_t N, const int32_t *used, int32_t num, const float *w, int32_t P,
                          const float *b, float *z) {
    for (int32_t o = 0; o < P; o += 2 * LANES) {
        for (int32_t n = 0; n < N; n += 4) {
            const float *x0 = x[n], *x1 = x[n + 1], *x2 = x[n + 2], *x3 = x[n + 3];
            vec a0 = AT(b + o), a1 = AT(b + o + LANES), b0 = a0, b1 = a1, c0 = a0, c1 = a1, d0 = a0, d1 = a1;
            EACH(k, num) {
                int32_t i = used[k];
                vec w0 = AT(w + i * P + o), w1 = AT(w + i * P + o + LANES), s;
                s = all(x0[i]), a0 = fma8(s, w0, a0), a1 = fma8(s, w1, a1);
                s = all(x1[i]), b0 = fma8(s, w0, b0), b1 = fma8(s, w1, b1);
                s = all(x2[i]), c0 = fma8(s, w0, c0), c1 = fma8(s, w1, c1);
                s = all(x3[i]), d0 = fma8(s, w0, d0), d1 = fma8(s, w1, d1);
            }
            float *to = z + n * P + o;
            AT(to) = a0, AT(to + LANES) = a1, to += P, AT(to) = b0, AT(to + LANES) = b1, to += P;
            AT(to) = c0, AT(to + LANES) = c1, to += P, AT(to) = d0, AT(to + LANES) = d1;
        }
    }
}

typedef struct { /* an input that is not 0, and the place of its weights; the place -1 ends a sample */
    int32_t place;
    float value;
} nonzero;

/* List the inputs that are not 0, and return their number. */
static int64_t list_nonzero(const float *const *x, int32_t N, int32_t I, int32_t P, nonzero *list) {
    nonzero *end = list;
    EACH(n, N) {
        EACH(i, I) *end = (nonzero){i * P, x[n][i]}, end += x[n][i] != 0.0f;
        *end++ = (nonzero){-1, 0};
    }
    return end - list - N;
}

/* `first_forward` for finite weights and inputs with many zeros. P is a multiple of WIDE. */
static void sparse_forward(const nonzero *list, int32_t N, const float *w, int32_t P, const float *b, float *z) {
    for (int32_t o = 0; o < P; o += WIDE) {
        const nonzero *x = list;
        for (int32_t n = 0; n < N; n++, x++) {
            vec s[WIDE / LANES];
            EACH(k, WIDE / LANES) s[k] = AT(b + o + k * LANES);
            for (; x->place >= 0; x++) {
                const float *from = w + o + x->place;
                EACH(k, WIDE / LANES) s[k] = fma8(all(x->value), AT(from + k * LANES), s[k]);
            }
            EACH(k, WIDE / LANES) AT(z + n * P + o + k * LANES) = s[k];
        }
    }
}

static void first_step(const float *const *x, int32_t N, const int32_t *used, int32_t num, float *w, int32_t P,
                       const float *d) { /* d: the step down, with its sign */
    for (int32_t o = 0; o < P; o += 2 * LANES) {
        for (int32_t n = 0; n < N; n += 4) {
            const float *x0 = x[n], *x1 = x[n + 1], *x2 = x[n + 2], *x3 = x[n + 3], *q = d + n * P + o;
            vec a0 = AT(q), a1 = AT(q + LANES), b0 = AT(q + P), b1 = AT(q + P + LANES), c0 = AT(q + 2 * P),
                c1 = AT(q + 2 * P + LANES), d0 = AT(q + 3 * P), d1 = AT(q + 3 * P + LANES);
            EACH(k, num) {
                int32_t i = used[k];
                float *to = w + i * P + o;
                vec w0 = AT(to), w1 = AT(to + LANES), s;
                s = all(x0[i]), w0 = fma8(s, a0, w0), w1 = fma8(s, a1, w1);
                s = all(x1[i]), w0 = fma8(s, b0, w0), w1 = fma8(s, b1, w1);
                s = all(x2[i]), w0 = fma8(s, c0, w0), w1 = fma8(s, c1, w1);
                s = all(x3[i]), w0 = fma8(s, d0, w0), w1 = fma8(s, d1, w1);
                AT(to) = w0, AT(to + LANES) = w1;
            }
        }
    }
}

static void forward(const float *a, int32_t N, int32_t I, const float *w, int32_t O, const float *b, float *z, int32_t P) {
    for (int32_t o = 0; o < O; o += 2) { /* there is a row of zeros behind an odd number */
        for (int32_t n = 0; n < N; n += 4) {
            const float *w0 = w + o * I, *w1 = w0 + I, *p = a + n * I;
            vec s0 = all(0), s1 = s0, s2 = s0, s3 = s0, t0 = s0, t1 = s0, t2 = s0, t3 = s0;
            for (int32_t i = 0; i < I; i += LANES) {
                vec u = AT(w0 + i), v = AT(w1 + i), c;
                c = AT(p + i), s0 = fma8(c, u, s0), t0 = fma8(c, v, t0);
                c = AT(p + I + i), s1 = fma8(c, u, s1), t1 = fma8(c, v, t1);
                c = AT(p + 2 * I + i), s2 = fma8(c, u, s2), t2 = fma8(c, v, t2);
                c = AT(p + 3 * I + i), s3 = fma8(c, u, s3), t3 = fma8(c, v, t3);
            }
            float b0 = b[o], b1 = b[o + 1];
            vec sums = sums8(s0, t0, s1, t1, s2, t2, s3, t3) + (vec){b0, b1, b0, b1, b0, b1, b0, b1};
            EACH(k, 4) memcpy(z + (n + k) * P + o, (float *)&sums + 2 * k, 2 * sizeof *z);
        }
    }
}

/* Gradients `da` by the inputs `a` [N][I], 0 where those are; then the step is added to `v`, which may be `w`. */
static void back(const float *a, int32_t N, int32_t I, const float *w, int32_t O, const float *d, int32_t P, float *da,
                 float *v) {
    for (int32_t i = 0; i < I; i += LANES) {
        for (int32_t n = 0; n < N; n += SAMPLES) {
            vec s[SAMPLES];
            const float *q = d + n * P;
            EACH(k, SAMPLES) s[k] = all(0);
            EACH(o, O) {
                vec u = AT(w + o * I + i);
                EACH(k, SAMPLES) s[k] = fma8(all(q[k * P + o]), u, s[k]);
            }
            EACH(k, SAMPLES) AT(da + (n + k) * I + i) = where(AT(a + (n + k) * I + i) > 0.0f, s[k]);
        }
        for (int32_t n = 0; n < N; n += SAMPLES) {
            vec s[SAMPLES];
            const float *q = d + n * P;
            EACH(k, SAMPLES) s[k] = AT(a + (n + k) * I + i);
            EACH(o, O) {
                vec u = AT(v + o * I + i);
                EACH(k, SAMPLES) u = fma8(all(q[k * P + o]), s[k], u);
                AT(v + o * I + i) = u;
            }
        }
    }
}

/* Write the step down by the outputs over them, 0 for what fills up; return the sum of the losses of `num` samples. */
static double descend(float *z, int32_t N, int32_t num, int32_t C, int32_t P, const int64_t *y, float rate) {
    double sum = 0, product = 1;
    EACH(n, num) {
        float *q = z + n * P, top = q[0], own, all_of = 0;
        for (int32_t c = 1; c < C; c++) top = q[c] > top ? q[c] : top;
        own = q[y[n]] - top;
        for (int32_t c = 0; c < C; c += LANES) AT(q + c) = exp8(AT(q + c) - top);
        EACH(c, C) all_of += q[c];
        product *= all_of;
        sum -= own;
        if (!(product < 1e250)) sum += log(product), product = 1;
        float scale = -rate / all_of;
        EACH(c, C) q[c] *= scale;
        memset(q + C, 0, sizeof *q * (P - C));
        q[y[n]] += rate;
    }
    memset(z + num * P, 0, sizeof *z * (N - num) * P);
    return sum + log(product);
}

static void step_biases(float *b, const float *d, int32_t N, int32_t P) {
    for (int32_t o = 0; o < P; o += LANES) {
        vec sum = AT(b + o);
        EACH(n, N) sum += AT(d + n * P + o);
        AT(b + o) = sum;
    }
}

static double norm(const float *x, int64_t width) { /* a multiple of UNITS */
    double sum = 0;
    for (int64_t from = 0; from < width; from += 64 * UNITS) {
        vec a = all(0), b = a;
        int64_t to = from + 64 * UNITS < width ? from + 64 * UNITS : width;
        for (int64_t i = from; i < to; i += UNITS) {
            a = fma8(AT(x + i), AT(x + i), a);
            b = fma8(AT(x + i + LANES), AT(x + i + LANES), b);
        }
        sum += sum8(a + b);
    }
    if (!(sum < 1e38)) { /* a square too many for a float, or no number at all */
        sum = 0;
        for (int64_t i = 0; i < width; i++) sum += (double)x[i] * x[i];
    }
    return sqrt(sum);
}

/* What a plan asks for ------------------------------------------------------------------------------------------------- */

typedef struct { /* memory for one model on its way */
    float *model, *velocity, **values, **slopes;
    const float **x;
    int64_t *y;
    int32_t *order, *used, *sizes;
} bench;

/* The outputs of a model, in the last of `k->values`. The first one has those of the first layer. */
static void later_layers(const player *p, const bench *k, const float *model, int32_t N) {
    const layer *l = p->layers;
    int32_t P = filled(l->num_out);
    for (int32_t i = 1; i < p->num_layers; i++) {
        float *a = k->values[i - 1];
        for (int32_t j = 0; j < N * P; j += LANES) AT(a + j) = where(AT(a + j) > 0.0f, AT(a + j));
        int32_t Q = filled(l[i].num_out);
        forward(a, N, P, model + l[i].weight, l[i].num_out, model + l[i].bias, k->values[i], Q);
        P = Q;
    }
}

/* The outputs of a model for samples `k->x`, in the last of `k->values`. */
static void compute(const player *p, const bench *k, const float *model, int32_t N, int32_t num_used) {
    const layer *l = p->layers;
    first_forward(k->x, N, k->used, num_used, model + l->weight, filled(l->num_out), model + l->bias, k->values[0]);
    later_layers(p, k, model, N);
}

/* Add -rate times the gradient at `x` to `v`, and return the loss. The first `count` of the samples `k->x` count. */
static double add_step(const player *p, const bench *k, const float *x, float *v, int32_t N, int32_t count, float rate) {
    const layer *l = p->layers;
    int32_t last = p->num_layers - 1, P = filled(l[last].num_out);
    int32_t num_used = used_inputs(k->x, N, l->num_in, k->used);
    compute(p, k, x, N, num_used);
    double loss = descend(k->values[last], N, count, l[last].num_out, P, k->y, rate / (float)count) / count;
    const float *d = k->values[last];
    for (int32_t i = last; i; i--) {
        int32_t Q = filled(l[i - 1].num_out);
        back(k->values[i - 1], N, Q, x + l[i].weight, l[i].num_out, d, P, k->slopes[i - 1], v + l[i].weight);
        step_biases(v + l[i].bias, d, N, P);
        d = k->slopes[i - 1], P = Q;
    }
    first_step(k->x, N, k->used, num_used, v + l->weight, P, d);
    step_biases(v + l->bias, d, N, P);
    return loss;
}

static void add_change(double *restrict sum, double mass, const float *after, const float *before, int64_t width) {
    for (int64_t i = 0; i < width; i++) sum[i] += mass * ((double)after[i] - before[i]);
}

static const float STABLE_WEIGHT = 0.5f; /* as in aggregation/algorithms/push_sum.py */

static void train(player *p, const bench *k, int32_t peer, int32_t round, int32_t row, int32_t steps) {
    if (!steps) return;
    const int64_t *share = p->shares + p->first_share[peer];
    int32_t num = (int32_t)(p->first_share[peer + 1] - p->first_share[peer]);
    int32_t width = num < p->batch_size ? num : p->batch_size, per_epoch = (num + width - 1) / width;
    const layer *l = p->layers;
    float *model = p->models + row * p->stride, *x = k->model, rate = (float)p->rates[round];
    float *kept = p->velocities ? p->velocities + peer * p->stride : NULL, decay = (float)p->decay;
    int is_unscaled = kept || decay;
    float *v = p->momentum || is_unscaled ? k->velocity : x;
    double sum = 0;
    memcpy(x, model, sizeof *x * p->stride);
    if (kept) memcpy(v, kept, sizeof *v * p->stride);
    else if (v != x) memset(v, 0, sizeof *v * p->stride);
    EACH(h, steps) {
        for (int64_t i = 0; v != x && i < p->stride; i += LANES) AT(v + i) *= (float)p->momentum;
        for (int64_t i = 0; decay && i < p->stride; i += LANES) AT(v + i) -= decay * AT(x + i);
        if (h % per_epoch == 0) draw(p, peer, round, h / per_epoch, num, k->order);
        int32_t from = h % per_epoch * width, count = num - from < width ? num - from : width;
        int32_t N = (count + SAMPLES - 1) / SAMPLES * SAMPLES;
        EACH(n, N) {
            int64_t chosen = share[k->order[from + (n < count ? n : 0)]];
            k->x[n] = p->inputs + chosen * l->num_in;
            k->y[n] = p->targets[chosen];
        }
        sum += add_step(p, k, x, v, N, count, is_unscaled ? 1 : rate);
        for (int64_t i = 0; v != x && i < p->stride; i += LANES) AT(x + i) += (is_unscaled ? rate : 1) * AT(v + i);
    }
    if (p->masses) { /* the steps move the mass, not the model */
        float mass = steps > 1 && p->masses[row] < STABLE_WEIGHT ? STABLE_WEIGHT : p->masses[row];
        for (int64_t i = 0; i < p->stride; i += LANES) AT(x + i) = AT(model + i) + (AT(x + i) - AT(model + i)) / mass;
    }
    double size = norm(x, p->stride);
    if (isfinite(size)) { /* else the model stays as it was */
        if (p->masses) add_change(p->trained, p->masses[row], x, model, p->stride);
        if (kept) memcpy(kept, v, sizeof *v * p->stride);
        memcpy(model, x, sizeof *x * p->stride);
        p->size[row] = size;
    }
    p->losses[peer] = isfinite(size) ? sum / steps : NAN;
}

static double size_of(player *p, int32_t row) {
    if (p->size[row] < 0) p->size[row] = norm(p->models + row * p->stride, p->stride);
    return p->size[row];
}

static int32_t num_above(const int32_t *values, int64_t width, int32_t limit) { /* a multiple of UNITS */
    ivec a = {0}, b = {0};
    for (int64_t i = 0; i < width; i += UNITS) a -= *(ivec *)(values + i) > limit, b -= *(ivec *)(values + i + LANES) > limit;
    int32_t num = 0;
    EACH(i, LANES) num += a[i] + b[i];
    return num;
}

/* CHOCO with top-k: move the public copy of a row to its model, at the `num_sent` entries that differ most.

The bits of a float without its sign sort like its size. The k-th largest is found bit by bit, the highest first. */
static void publish(player *p, const bench *k, int32_t row) {
    if (p->public_size[row] >= 0) return; /* it was sent before a crash */
    const float *x = p->models + row * p->stride;
    float *public = p->publics + row * p->stride;
    int32_t *sizes = k->sizes, least = 0, num = (int32_t)p->stride; /* `num` sizes are at least `least` */
    for (int64_t i = 0; i < p->stride; i += LANES) *(ivec *)(sizes + i) = (ivec)(AT(x + i) - AT(public + i)) & INT32_MAX;
    for (int32_t bit = 1 << 30; bit && num > p->num_sent; bit >>= 1) {
        int32_t found = num_above(sizes, p->stride, (least | bit) - 1);
        if (found >= p->num_sent) least |= bit, num = found;
    }
    int32_t has_ties = num > p->num_sent; /* then only the first ones are sent */
    int32_t left = has_ties ? p->num_sent - num_above(sizes, p->stride, least) : 0;
    for (int64_t i = 0; i < p->stride; i += LANES)
        AT(public + i) += where(*(ivec *)(sizes + i) > least - !has_ties, AT(x + i) - AT(public + i));
    for (int64_t i = 0; left; i++)
        if (sizes[i] == least) public[i] += x[i] - public[i], left--;
    p->public_size[row] = norm(public, p->stride);
}

/* Push-sum: each row of `shares` gets the peer's model, and an equal part of its weight. */
static void give(player *p, int32_t peer, const int32_t *shares, int32_t num) {
    float share = p->masses[peer] / (float)(num + 1);
    p->masses[peer] -= (float)num * share;
    EACH(k, num) {
        memcpy(p->models + shares[k] * p->stride, p->models + peer * p->stride, sizeof *p->models * p->stride);
        p->masses[shares[k]] = share;
    }
}

/* Push-sum: the mean of a peer's model and some shares, by their weights. */
static void absorb(player *p, int32_t peer, const int32_t *shares, int32_t num) {
    float *x = p->models + peer * p->stride;
    EACH(k, num) {
        if (!(p->masses[shares[k]] > 0)) continue;
        const float *v = p->models + shares[k] * p->stride;
        vec part = all(p->masses[shares[k]] / (p->masses[peer] += p->masses[shares[k]]));
        for (int64_t i = 0; i < p->stride; i += LANES) AT(x + i) = fma8(part, AT(v + i) - AT(x + i), AT(x + i));
    }
}

/* into <- x + sum of w_j (v_j - x), by Metropolis' weights or all alike. CHOCO mixes the public copies. */
static void mix(player *p, const int32_t *op, const float **v, float *w) {
    int32_t row = op[MIX_ROW], into = op[MIX_INTO], degree = op[MIX_DEGREE], num = 0;
    double own = size_of(p, row), sum = 0;
    const float *sent = p->publics ? p->publics : p->models;
    const slot *heard = (const slot *)(op + MIX_SLOTS);
    EACH(k, op[MIX_NUM_SLOTS]) {
        double size = p->publics ? p->public_size[heard[k].row] : size_of(p, heard[k].row);
        if (isfinite(size) && size <= p->max_growth * (own > 1 ? own : 1)) {
            v[num] = sent + heard[k].row * p->stride;
            w[num++] = (float)heard[k].degree;
        } else {
            p->num_refused++;
        }
    }
    if (num > degree) degree = num;
    EACH(k, num) sum += 1.0 / (1 + (p->is_uniform ? num : w[k] > degree ? w[k] : degree));
    EACH(k, num) {
        double share = 1.0 / (1 + (p->is_uniform ? num : w[k] > degree ? w[k] : degree));
        w[k] = (float)(op[MIX_IS_CATCHING_UP] ? share / sum : share);
    }
    const float *x = sent + row * p->stride;
    float *to = p->models + into * p->stride;
    for (int64_t i = 0; i < p->stride; i += UNITS) {
        vec a = AT(x + i), b = AT(x + i + LANES), c = a, d = b;
        EACH(k, num) {
            c = fma8(all(w[k]), AT(v[k] + i) - a, c);
            d = fma8(all(w[k]), AT(v[k] + i + LANES) - b, d);
        }
        AT(to + i) = c, AT(to + i + LANES) = d;
    }
    p->size[into] = -1;
    if (!p->publics) return;
    const float *model = p->models + row * p->stride;
    for (int64_t i = 0; !(op[MIX_IS_CATCHING_UP] && num) && i < p->stride; i += LANES)
        AT(to + i) = AT(model + i) + (float)p->gamma * (AT(to + i) - AT(x + i));
    memcpy(p->publics + into * p->stride, op[MIX_IS_CATCHING_UP] ? to : x, sizeof *x * p->stride);
    p->public_size[into] = -1;
}

static void *aligned(size_t size) { /* all 0 */
    void *found = NULL;
    if (posix_memalign(&found, 64, size + 64)) return NULL;
    return memset(found, 0, size);
}

/* Room for N samples at once, and for the order of `most` samples; 0: there is none. `leave` frees it. */
static int32_t enter(const player *p, bench *k, int32_t N, int32_t most) {
    *k = (bench){aligned(sizeof *k->model * p->stride), aligned(sizeof *k->velocity * p->stride),
                 aligned(sizeof *k->values * p->num_layers),
                 aligned(sizeof *k->slopes * p->num_layers), aligned(sizeof *k->x * N), aligned(sizeof *k->y * N),
                 aligned(sizeof *k->order * most), aligned(sizeof *k->used * (p->layers->num_in + 1)),
                 aligned(sizeof *k->sizes * p->stride)};
    int32_t fine = k->sizes && k->model && k->velocity && k->values && k->slopes && k->x && k->y && k->order && k->used;
    EACH(i, fine ? p->num_layers : 0) {
        size_t bytes = sizeof(float) * N * filled(p->layers[i].num_out);
        fine = (k->values[i] = aligned(bytes)) && (k->slopes[i] = aligned(bytes)) && fine;
    }
    return fine;
}

static void leave(const player *p, bench *k) {
    EACH(i, k->values && k->slopes ? p->num_layers : 0) free(k->values[i]), free(k->slopes[i]);
    free(k->model), free(k->velocity), free(k->values), free(k->slopes), free(k->x), free(k->y), free(k->order), free(k->used);
    free(k->sizes);
}

/* Many models in few pages: a processor finds them faster. Where there is no such thing, nothing happens. */
void use_large_pages(void *from, int64_t size) {
#ifdef MADV_HUGEPAGE
    int64_t page = 1 << 21, skipped = -(intptr_t)from & (page - 1);
    if (size > skipped + page) madvise((char *)from + skipped, (size - skipped) / page * page, MADV_HUGEPAGE);
#else
    (void)from, (void)size;
#endif
}

static void copy(const player *p, copies *c, int64_t entry, int32_t peer, int32_t round, int32_t row) {
    if (!c->is_wanted[peer] || (round + 1) % c->every) return;
    memcpy(c->models + c->num * p->stride, p->models + row * p->stride, sizeof *c->models * p->stride);
    c->entries[c->num++] = entry;
}

/* Run a plan of `size` numbers until `c` is full. Return how many numbers were run, or 0 if there is no memory.
   `most`: samples of a peer, slots of a mix. */
int32_t play(player *p, const int32_t *plan, int64_t size, int32_t most_samples, int32_t most_slots, copies *c) {
    int32_t N = (p->batch_size < most_samples ? p->batch_size : most_samples) + SAMPLES;
    bench k;
    const float **v = aligned(sizeof *v * most_slots);
    float *w = aligned(sizeof *w * most_slots);
    int32_t fine = enter(p, &k, N, most_samples) && v && w;
    const int32_t *op = plan;
    for (c->num = 0; fine && op < plan + size && c->num + (KIND(op) == STEPS) < c->room; op += SIZE(op)) {
        int32_t peer = op[EVENT_PEER], num_shares = SIZE(op) - EVENT_REST;
        switch (KIND(op)) {
        case TRAIN:
            train(p, &k, peer, op[TRAIN_ROUND], op[TRAIN_ROW], op[TRAIN_STEPS]);
            if (c->has_trained) copy(p, c, op - plan, peer, op[TRAIN_ROUND], op[TRAIN_ROW]);
            break;
        case MIX:
            mix(p, op, v, w);
            copy(p, c, op - plan, peer, op[MIX_ROUND], op[MIX_INTO]);
            break;
        case PUBLISH:
            if (p->publics) publish(p, &k, op[PUBLISH_ROW]);
            break;
        case STEPS: /* all exchanges since the previous local steps are mixed in */
            copy(p, c, ~(op - plan), peer, op[EVENT_ROUND] - 1, peer);
            train(p, &k, peer, op[EVENT_ROUND], peer, op[EVENT_REST]);
            if (c->has_trained) copy(p, c, op - plan, peer, op[EVENT_ROUND], peer);
            break;
        case GIVE: give(p, peer, op + EVENT_REST, num_shares); break;
        case ABSORB: case REFUND:
            absorb(p, peer, op + EVENT_REST, num_shares);
            if (KIND(op) == ABSORB && !p->num_steps[peer]) copy(p, c, ~(op - plan), peer, op[EVENT_ROUND] - 1, peer);
            break;
        }
    }
    leave(p, &k);
    free(v), free(w);
    return (int32_t)(op - plan);
}

/* Count of how many of `num` samples each of `num_rows` models gives the label; 0 where there is no memory for it. */
int32_t count_right(const player *p, const float *models, int64_t num_rows, const float *inputs, const int64_t *labels,
                    int64_t num, int64_t *right) {
    enum { AT_ONCE = 32 * SAMPLES };
    bench k;
    int32_t fine = enter(p, &k, AT_ONCE, 1), C = p->layers[p->num_layers - 1].num_out, P = filled(C), I = p->layers->num_in;
    int32_t H = filled(p->layers->num_out);
    nonzero *list = H % WIDE || num_rows < 4 ? NULL : malloc(sizeof *list * AT_ONCE * (I + 1)); /* it must pay off */
    for (int64_t from = 0; fine && from < num; from += AT_ONCE) {
        int32_t count = num - from < AT_ONCE ? (int32_t)(num - from) : AT_ONCE, N = (count + SAMPLES - 1) / SAMPLES * SAMPLES;
        EACH(n, N) k.x[n] = inputs + (from + (n < count ? n : 0)) * I;
        int32_t num_used = used_inputs(k.x, N, I, k.used);
        int is_sparse = list && 3 * list_nonzero(k.x, N, I, H, list) < 2 * (int64_t)N * num_used;
        for (int64_t r = 0; r < num_rows; r++) {
            const float *model = models + r * p->stride;
            if (is_sparse && isfinite(norm(model, p->stride))) {
                sparse_forward(list, N, model + p->layers->weight, H, model + p->layers->bias, k.values[0]);
                later_layers(p, &k, model, N);
            } else {
                compute(p, &k, model, N, num_used);
            }
            EACH(n, count) {
                const float *z = k.values[p->num_layers - 1] + n * P;
                int32_t best = 0;
                float top = z[0]; /* kept in a register, so that the loop has no branch */
                for (int32_t c = 1; c < C; c++) best += (z[c] > top) * (c - best), top = z[c] > top ? z[c] : top;
                right[r] += best == labels[from + n];
            }
        }
    }
    free(list);
    leave(p, &k);
    return fine;
}

/* Adam, on B models of D entries that torch keeps ---------------------------------------------------------------------- */

typedef struct {
    float *x, *m, *s;       /* [B][D] */
    int64_t *num_done;      /* k of Adam, [B] */
    const int64_t *strides; /* the usual steps that each step replaces, [B] */
    const double *rates;    /* [B] */
    const int64_t *samples; /* of each mini-batch, [num_steps][B][batch_size] */
    const int64_t *counts;  /* their numbers, [num_steps][B]; 0: the model has done its steps */
    const int64_t *places;  /* of each entry in a row, [D] */
    double *losses;         /* summed over the steps, [B] */
    int64_t num_models, width, num_steps, batch_size;
    double beta1, beta2, epsilon, decay;
} adam;

/* Move the row `x` of model `b` as `aggregation.steps.optimizers.Adam` does, and clear the gradient `g`. */
static void follow(const adam *a, int32_t b, int64_t stride, float *x, float *m, float *s, float *g) {
    int64_t k = a->num_done[b] += a->strides[b];
    double beta1 = pow(a->beta1, a->strides[b]), beta2 = pow(a->beta2, a->strides[b]);
    vec new_m = all(1 - beta1), old_s = all(beta2), new_s = all(1 - beta2), epsilon = all(a->epsilon);
    vec rate = all(-a->rates[b] / (1 - pow(a->beta1, k))), unbiased = all(1 / (1 - pow(a->beta2, k)));
    vec decay = all(-a->rates[b] * a->decay);
    for (int64_t i = 0; i < stride; i += LANES) {
        vec mean = fma8(new_m, AT(g + i) - AT(m + i), AT(m + i));
        vec square = fma8(new_s * AT(g + i), AT(g + i), old_s * AT(s + i));
        AT(x + i) += fma8(rate, mean / (sqrt8(square * unbiased) + epsilon), decay * AT(x + i));
        AT(m + i) = mean, AT(s + i) = square, AT(g + i) = all(0);
    }
}

/* Do the local steps of all models. `p` needs only its layers and samples. Return 0 if there is no memory. */
int32_t train_with_adam(const player *p, const adam *a) {
    bench k;
    float *x = aligned(3 * sizeof *x * p->stride);
    int32_t fine = enter(p, &k, (int32_t)a->batch_size + SAMPLES, 1) && x;
    EACH(b, fine ? a->num_models : 0) {
        float *kept[3] = {a->x + b * a->width, a->m + b * a->width, a->s + b * a->width};
        memset(x, 0, 3 * sizeof *x * p->stride); /* the last model may have left NaN in what fills up */
        EACH(j, 3) EACH(i, a->width) x[j * p->stride + a->places[i]] = kept[j][i];
        for (int64_t at = b; at < a->num_steps * a->num_models && a->counts[at]; at += a->num_models) {
            int32_t count = (int32_t)a->counts[at], N = (count + SAMPLES - 1) / SAMPLES * SAMPLES;
            EACH(n, N) {
                int64_t chosen = a->samples[at * a->batch_size + (n < count ? n : 0)];
                k.x[n] = p->inputs + chosen * p->layers->num_in;
                k.y[n] = p->targets[chosen];
            }
            a->losses[b] += add_step(p, &k, x, k.velocity, N, count, -1);
            follow(a, b, p->stride, x, x + p->stride, x + 2 * p->stride, k.velocity);
        }
        EACH(j, 3) EACH(i, a->width) kept[j][i] = x[j * p->stride + a->places[i]];
    }
    leave(p, &k);
    free(x);
    return fine;
}

/* Whether this processor has the instructions that all of this is compiled for. */
int32_t runs_here(void) {
#if defined(__x86_64__)
    return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma");
#else
    return 1;
#endif
}
