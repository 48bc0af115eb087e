/* The passes of mixing rules over float32 vectors. Each reads a vector once, and gives the bits of the torch code named
at it. A pass returns 0 if it meets NaN or infinity, or cannot do the work. The caller then uses torch. */

#include <math.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>
#if defined(__AVX2__) && defined(__FMA__)
#include <immintrin.h>
#define IS_AVX2 1
#endif

typedef float vec __attribute__((vector_size(32), aligned(4)));
typedef int32_t ivec __attribute__((vector_size(32), aligned(4)));
typedef double dvec __attribute__((vector_size(32), aligned(8)));
#define AT(p) (*(vec *)(p))
#define WIDE(p) (*(dvec *)(p))
#define EACH(i, to) for (int64_t i = 0; i < (to); i++)

enum {
    LANES = 8,
    TILE = 8 * LANES,     /* columns that stay in registers */
    BLOCK = 1024,         /* `stats.BLOCK` */
    STRIPE = 16 * BLOCK,  /* columns of one job */
    PER_THREAD = 1 << 20, /* a thread is started for this many entries */
    LONG_ROW = 1 << 18,   /* a result of this many columns often has new pages */
    MAX_THREADS = 64,
    MAX_SLOTS = 1024, /* `kernels.MAX_SLOTS` */
};

/* The argument of every pass: a piece of B nodes with K slots of W columns. `kernels._run` writes it. Strides count floats. */
typedef struct {
    int64_t K, width, threads;
    void *out; /* contiguous, for all pieces unless the pass states otherwise */
    union {
        const double *a; /* of `mean` and `exact_mean`: the coefficients of all nodes */
        struct {         /* of `middle` */
            const int32_t *wires;
            int64_t num_wires, trim;
        };
    };
    const uint8_t *ok; /* [K] for all nodes */
    int64_t top, left, B, W;
    const float *own;
    int64_t own_stride;
    const int64_t *rows; /* [B][K]: the row of a slot's matrix that a node reads. NULL: node b reads row b */
    int64_t num_rows, stride, step;
    int64_t is_listed; /* whether `slots` has each slot's matrix. Otherwise they follow the first one, `step` apart */
    const float *slots[];
} neighbourhood;

static inline const float *own_of(const neighbourhood *h, int64_t b) { return h->own + b * h->own_stride; }
static inline float *out_of(const neighbourhood *h, int64_t b) { return (float *)h->out + (h->top + b) * h->width + h->left; }
static inline int32_t is_ok(const neighbourhood *h, int64_t b, int64_t k) { return h->ok[(h->top + b) * h->K + k]; }

/* An empty slot counts as the local vector. */
static inline const float *slot_of(const neighbourhood *h, int64_t b, int64_t k) {
    if (!is_ok(h, b, k)) return own_of(h, b);
    return h->slots[h->is_listed ? k : 0] + k * h->step + (h->rows ? h->rows[b * h->K + k] : b) * h->stride;
}

static inline int64_t fewer(int64_t a, int64_t b) { return a < b ? a : b; }
static inline vec all(float a) { return (vec){a, a, a, a, a, a, a, a}; }

#ifdef IS_AVX2
static inline vec fma8(vec a, vec b, vec c) { return _mm256_fmadd_ps(a, b, c); }
static inline vec min8(vec a, vec b) { return _mm256_min_ps(a, b); }
static inline vec max8(vec a, vec b) { return _mm256_max_ps(a, b); }
static inline dvec difference4(const float *v, const float *x) { return _mm256_cvtps_pd(_mm_loadu_ps(v) - _mm_loadu_ps(x)); }
static inline dvec add_square(dvec sum, dvec a) { return _mm256_fmadd_pd(a, a, sum); }
#else
static inline vec fma8(vec a, vec b, vec c) {
    EACH(i, LANES) c[i] = __builtin_fmaf(a[i], b[i], c[i]);
    return c;
}
static inline vec min8(vec a, vec b) { return (vec)(((ivec)a & (a < b)) | ((ivec)b & ~(a < b))); }
static inline vec max8(vec a, vec b) { return (vec)(((ivec)a & (a > b)) | ((ivec)b & ~(a > b))); }
static inline dvec difference4(const float *v, const float *x) { return (dvec){v[0] - x[0], v[1] - x[1], v[2] - x[2], v[3] - x[3]}; }
static inline dvec add_square(dvec sum, dvec a) { return sum + a * a; } /* the square of a float32 is exact */
#endif

/* `zeros` is a sum of a - a over values a, so it is NaN if one of them is not finite. */
static inline int32_t is_finite(vec zeros) {
    float sum = 0;
    EACH(i, LANES) sum += zeros[i];
    return sum == 0;
}

/* Threads ------------------------------------------------------------------------------------------------------------ */

/* A job is one stripe of one node. Jobs are independent, so the number of threads changes no bit. */
typedef int32_t (*job)(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to);

typedef struct {
    const neighbourhood *h;
    job run;
    const void *with;
    int64_t next;
    int32_t failed;
} jobs;

static void *work(void *given) {
    jobs *j = given;
    int64_t stripes = (j->h->W + STRIPE - 1) / STRIPE;
    for (int64_t i; (i = __atomic_fetch_add(&j->next, 1, __ATOMIC_RELAXED)) < j->h->B * stripes;) {
        int64_t from = i % stripes * STRIPE;
        if (!j->run(j->h, j->with, i / stripes, from, fewer(from + STRIPE, j->h->W))) __atomic_store_n(&j->failed, 1, __ATOMIC_RELAXED);
    }
    return NULL;
}

static int32_t in_threads(const neighbourhood *h, job run, const void *with) {
    EACH(i, h->rows ? h->B * h->K : 0) if (h->rows[i] < 0 || h->rows[i] >= h->num_rows) return 0;
    jobs j = {h, run, with, 0, 0};
    pthread_t others[MAX_THREADS];
    int64_t wanted = fewer(fewer(h->threads, MAX_THREADS), h->B * (h->K + 1) * h->W / PER_THREAD), num = 0;
    while (num + 1 < wanted && !pthread_create(others + num, NULL, work, &j)) num++;
    work(&j);
    EACH(i, num) pthread_join(others[i], NULL);
    return !j.failed;
}

/* The running mean of `base.combine` ----------------------------------------------------------------------------------- */

typedef struct {
    const float *shares;    /* [B][K] */
    const uint8_t *is_read; /* [K] */
} mean_of;

static int32_t mean_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    const mean_of *m = with;
    const float *x = own_of(h, b), *v[MAX_SLOTS];
    float *out = out_of(h, b), shares[MAX_SLOTS];
    int64_t num = 0, i = from;
    EACH(k, h->K) if (m->is_read[k]) v[num] = slot_of(h, b, k), shares[num++] = m->shares[b * h->K + k];
    vec zeros = all(0);
    for (; i + TILE <= to; i += TILE) {
        vec mix[TILE / LANES];
        EACH(t, TILE / LANES) mix[t] = AT(x + i + t * LANES);
        EACH(k, num) {
            const float *p = v[k] + i;
            EACH(line, TILE / 16) __builtin_prefetch(p + 2 * TILE + 16 * line);
            if (shares[k] < 0.5f) { /* `torch.lerp` starts from the nearer end */
                vec s = all(shares[k]);
                EACH(t, TILE / LANES) mix[t] = fma8(s, AT(p + t * LANES) - mix[t], mix[t]);
            } else {
                vec s = all(shares[k] - 1);
                EACH(t, TILE / LANES) mix[t] = fma8(s, AT(p + t * LANES) - mix[t], AT(p + t * LANES));
            }
        }
        EACH(t, TILE / LANES) AT(out + i + t * LANES) = mix[t], zeros += mix[t] - mix[t];
    }
    int32_t fine = is_finite(zeros);
    memcpy(out + i, x + i, sizeof *x * (to - i));
    EACH(k, num) {
        float s = shares[k];
        for (int64_t c = i; c < to; c++) out[c] = fmaf(s < 0.5f ? s : s - 1, v[k][c] - out[c], s < 0.5f ? out[c] : v[k][c]);
    }
    for (; i < to; i++) fine &= isfinite(out[i]) != 0;
    return fine;
}

/* `base._running_shares`. Returns 0 if a row is not a mean. */
static int32_t running_shares(const neighbourhood *h, float *shares, uint8_t *is_read) {
    EACH(b, h->B) {
        double used[MAX_SLOTS], sum = 0;
        EACH(k, h->K) {
            sum += used[k] = is_ok(h, b, k) ? h->a[(h->top + b) * h->K + k] : 0;
            if (!(used[k] >= 0)) return 0;
            is_read[k] |= used[k] != 0;
        }
        double own = 1 - sum;
        if (own < -1e-9) return 0; /* `base.SLACK` */
        own = own < 0 ? 0 : own, sum = 0;
        EACH(k, h->K) {
            sum += used[k];
            double share = used[k] / (own + sum == 0 ? 1 : own + sum);
            shares[b * h->K + k] = (float)(share > 1 ? 1 : share);
        }
    }
    return 1;
}

/* Map the pages of a long row with one system call, if they are new. A fault for each page takes half as long as the mean. */
static void map_pages(float *row, int64_t num) {
#ifdef MADV_POPULATE_WRITE /* Linux 5.14. If a call fails, faults map the pages */
    uintptr_t page = getpagesize(), first = (uintptr_t)row / page * page, last = (uintptr_t)(row + num - 1) / page * page;
    unsigned char is_mapped;
    if (!mincore((void *)(last - page), 1, &is_mapped) && !(is_mapped & 1)) madvise((void *)first, last - first, MADV_POPULATE_WRITE);
#endif
}

int32_t mean(const neighbourhood *h) {
    if (h->B == 1 && h->W >= LONG_ROW) map_pages(out_of(h, 0), h->W);
    uint8_t is_read[MAX_SLOTS] = {0};
    float *shares = malloc(sizeof *shares * h->B * h->K);
    int32_t fine = shares && running_shares(h, shares, is_read);
    fine = fine && in_threads(h, mean_job, &(mean_of){shares, is_read});
    free(shares);
    return fine;
}

/* `averaging.ExactMean`. Each node has K + 1 coefficients, its own first ------------------------------------------------ */

static int32_t exact_mean_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    const double *counts = h->a + (h->top + b) * (h->K + 1);
    double total = 0, sums[BLOCK];
    EACH(m, h->K + 1) total += counts[m];
    double factor = 1 / total;
    for (int64_t i = from; i < to; i += BLOCK) {
        int64_t num = fewer(BLOCK, to - i);
        const float *x = own_of(h, b) + i;
        float *out = out_of(h, b) + i;
        EACH(c, num) sums[c] = counts[0] * x[c];
        EACH(k, h->K) {
            const float *v = slot_of(h, b, k) + i;
            double count = counts[k + 1];
            if (count > 0) EACH(c, num) sums[c] += count * v[c];
        }
        EACH(c, num) out[c] = (float)(sums[c] * factor);
    }
    return 1;
}

int32_t exact_mean(const neighbourhood *h) {
    if (h->B == 1 && h->W >= LONG_ROW) map_pages(out_of(h, 0), h->W);
    return in_threads(h, exact_mean_job, NULL);
}

/* The changes of `codecs.deltas`. The compiler vectorizes the loops over one block ------------------------------------- */

enum { CHANGE_BLOCK = 64, LEVELS = 7, MAX_HALF = 0x477fe000, MIN_NORMAL_HALF = 113 << 23, SIGN = INT32_MIN };

/* `kernels._change` writes it. A pointer that a pass does not need is NULL. */
typedef struct {
    int64_t num, threads, adds_error;
    float *x, *error;
    const float *base;
    uint16_t *values;
    float *scale;
    uint8_t *levels;
} change;

static inline int32_t bits_of(float a) { return ((union { float f; int32_t i; }){.f = a}).i; }
static inline float float_of(int32_t a) { return ((union { int32_t i; float f; }){.i = a}).f; }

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
    float *restrict x = c->x + at, *restrict error = c->error + at;
    if (c->adds_error) EACH(i, num) exact[i] = x[i] + error[i];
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
        EACH(i, num) v[i] = in_half(base[i] + (float)q[i] / LEVELS * m, half + i);
        if (c->scale) {
            uint8_t *restrict levels = c->levels + at / 2;
            c->scale[at / CHANGE_BLOCK] = m;
            EACH(i, CHANGE_BLOCK / 2) levels[i] = (q[2 * i] & 15) | (q[2 * i + 1] & 15) << 4;
        }
    } else EACH(i, num) v[i] = in_half(exact[i], half + i);
    uint16_t *values = c->values;
    if (values) EACH(i, num) values[at + i] = half[i];
    else if (c->adds_error) EACH(i, num) error[i] = exact[i] - v[i], x[i] = v[i];
    else EACH(i, num) error[i] += exact[i] - v[i], x[i] = v[i];
}

static inline __attribute__((always_inline)) void add_block(const change *c, int64_t at, int64_t num) {
    int32_t q[CHANGE_BLOCK], half;
    const uint8_t *levels = c->levels + at / 2;
    const float *restrict base = c->base + at;
    float *restrict out = c->x + at, m = c->scale[at / CHANGE_BLOCK];
    EACH(i, CHANGE_BLOCK / 2) q[2 * i] = ((levels[i] & 15) ^ 8) - 8, q[2 * i + 1] = ((levels[i] >> 4) ^ 8) - 8;
    EACH(i, num) out[i] = in_half(base[i] + (float)q[i] / LEVELS * m, &half);
}

static int32_t round_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    for (; from + CHANGE_BLOCK <= to; from += CHANGE_BLOCK) round_block(with, from, CHANGE_BLOCK);
    if (from < to) round_block(with, from, to - from);
    return 1;
}

static int32_t add_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    for (; from + CHANGE_BLOCK <= to; from += CHANGE_BLOCK) add_block(with, from, CHANGE_BLOCK);
    if (from < to) add_block(with, from, to - from);
    return 1;
}

/* `in_threads` counts K + 1 vectors to choose the number of threads. */
static int32_t run_change(const change *c, job run) {
    return in_threads(&(neighbourhood){.K = 7, .threads = c->threads, .B = 1, .W = c->num}, run, c);
}

int32_t round_change(const change *c) { return run_change(c, round_job); }
int32_t add_change(const change *c) { return run_change(c, add_job); }

/* The shared squares of one node. The compiler vectorizes the loops ---------------------------------------------------- */

/* `kernels.on_entries` writes it. Each pass names its vectors and its numbers. */
typedef struct {
    int64_t num, threads;
    float *vectors[5];
    double numbers[4];
} entries;

#define SPAN(i) for (int64_t i = from; i < to; i++)

/* `is_a ? a : b` without a branch, which would keep a loop from being vectorized. */
static inline float either(int32_t is_a, float a, float b) { return float_of((bits_of(a) & -is_a) | (bits_of(b) & (is_a - 1))); }

/* `torch.maximum`, which keeps NaN. */
static inline float larger(float a, float b) { return either((a > b) | (a != a), a, b); }

/* `SharedSquares.local_squares` */
static int32_t local_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    const entries *e = with;
    float *restrict squares = e->vectors[0], *restrict added = e->vectors[1], *restrict out = e->vectors[2];
    float left = e->numbers[0], filled = e->numbers[1], precision = e->numbers[2];
    int32_t fine = 1;
    SPAN(i) {
        out[i] = larger(squares[i] - added[i] * left, precision * squares[i]) / filled;
        fine &= out[i] - out[i] == 0;
    }
    return fine;
}

/* `coarse_squares._disclose` */
static int32_t disclose_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    const entries *e = with;
    float size = e->numbers[0], small = e->numbers[1], gain = e->numbers[2];
    for (int64_t inputs = e->numbers[3], first = from / inputs * inputs; first < to; first += inputs) {
        float *restrict squares = e->vectors[0] + first, *restrict pattern = e->vectors[2], *restrict out = e->vectors[3] + first;
        float unit = e->vectors[1][first / inputs], factor = unit < size ? unit / size : 1;
        const float *source = unit < size ? pattern : squares;
        for (int64_t i = from > first ? from - first : 0, end = fewer(inputs, to - first); i < end; i++) {
            float shown = factor * source[i];
            out[i] = shown * either((shown >= small) & (unit >= small), 1, 0) / gain;
        }
    }
    return 1;
}

/* `coarse_squares.rounded` */
static int32_t powers_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    const entries *e = with;
    float *restrict squares = e->vectors[0], *restrict out = e->vectors[1];
    int32_t one = bits_of(1), middle = e->numbers[0], step = e->numbers[1], low = bits_of(1 / e->numbers[2]), high = bits_of(e->numbers[2]);
    int32_t fine = 1;
    SPAN(i) {
        int32_t bits = bits_of(squares[i]), within = bits < low ? low : bits > high ? high : bits;
        out[i] = either(bits > 0, float_of(((within + (step - middle)) & -step) + one), 0);
        fine &= squares[i] == squares[i];
    }
    return fine;
}

/* `shared_squares._pass_to_adam` */
static int32_t adam_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    const entries *e = with;
    float *restrict shared = e->vectors[0], *restrict local = e->vectors[1], *restrict disclosed = e->vectors[2];
    float *restrict squares = e->vectors[3], *restrict added = e->vectors[4];
    float least = e->numbers[0], own_part = e->numbers[1], filled = e->numbers[2];
#pragma GCC ivdep
    SPAN(i) {
        float own = local[i], share = larger(either(disclosed[i] <= 0, 1, 0), least);
        float used = larger(larger(share * own, shared[i]), own * own_part);
        squares[i] = used * filled;
        added[i] = (used - own) * filled;
    }
    return 1;
}

static int32_t run_entries(const entries *e, job run) {
    return in_threads(&(neighbourhood){.K = 3, .threads = e->threads, .B = 1, .W = e->num}, run, e);
}

int32_t local_squares(const entries *e) { return run_entries(e, local_job); }
int32_t disclose(const entries *e) { return run_entries(e, disclose_job); }
int32_t nearest_powers(const entries *e) { return run_entries(e, powers_job); }
int32_t pass_to_adam(const entries *e) { return run_entries(e, adam_job); }

/* The squared lengths of `stats._add_lengths` -------------------------------------------------------------------------- */

/* The sum of a block's squared differences. The second half is added to the first, until one number remains. */
static double block_sum(const float *v, const float *x) {
    enum { PART = BLOCK / 8 };
    double sums[PART];
    for (int64_t i = 0; i < PART; i += 4) { /* three halvings at once */
        dvec pair[4];
        __builtin_prefetch(v + BLOCK + 8 * i), __builtin_prefetch(v + BLOCK + 8 * i + 16);
        EACH(j, 4) {
            dvec low = difference4(v + i + j * PART, x + i + j * PART);
            pair[j] = add_square(low * low, difference4(v + i + (j + 4) * PART, x + i + (j + 4) * PART));
        }
        WIDE(sums + i) = (pair[0] + pair[2]) + (pair[1] + pair[3]);
    }
    for (int64_t half = PART / 2; half >= 4; half /= 2) {
        for (int64_t i = 0; i < half; i += 4) WIDE(sums + i) += WIDE(sums + half + i);
    }
    return (sums[0] + sums[2]) + (sums[1] + sums[3]);
}

static int32_t lengths_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    const float *x = own_of(h, b);
    int64_t blocks = (h->W + BLOCK - 1) / BLOCK, rest = (to - from) % BLOCK, end = to - rest;
    float last_x[BLOCK], last_v[BLOCK]; /* a short block is filled with zeros */
    if (rest) memcpy(memset(last_x, 0, sizeof last_x), x + end, sizeof *x * rest), memset(last_v, 0, sizeof last_v);
    EACH(k, h->K) {
        if (!is_ok(h, b, k)) continue;
        const float *v = slot_of(h, b, k);
        double *sums = (double *)with + (b * h->K + k) * blocks;
        for (int64_t i = from; i < end; i += BLOCK) sums[i / BLOCK] = block_sum(v + i, x + i);
        if (rest) sums[end / BLOCK] = block_sum(memcpy(last_v, v + end, sizeof *v * rest), last_x);
    }
    return 1;
}

/* Add the sums of the blocks to `out`, float64 [K] for each node, from the first to the last. */
int32_t add_lengths(const neighbourhood *h) {
    int64_t blocks = (h->W + BLOCK - 1) / BLOCK;
    double *total = (double *)h->out + h->top * h->K, *sums = calloc(h->B * h->K * blocks, sizeof *sums);
    int32_t fine = sums && in_threads(h, lengths_job, sums);
    EACH(i, fine ? h->B * h->K : 0) {
        EACH(block, blocks) total[i] += sums[i * blocks + block];
        fine &= isfinite(total[i]) != 0;
    }
    free(sums);
    return fine;
}

/* The differences of `stats._differences`, float64 [B][K][W] of the piece ---------------------------------------------- */

static int32_t differences_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    const float *x = own_of(h, b);
    EACH(k, h->K) {
        const float *v = slot_of(h, b, k);
        double *d = (double *)h->out + (b * h->K + k) * h->W;
        if (!is_ok(h, b, k)) memset(d + from, 0, sizeof *d * (to - from));
        else for (int64_t i = from; i < to; i++) d[i] = v[i] - x[i];
    }
    return 1;
}

int32_t differences(const neighbourhood *h) { return in_threads(h, differences_job, NULL); }

/* `coordinates.middle_mean` of the differences, added to the local vector. No slot may be empty ------------------------- */

static int32_t middle_job(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to) {
    const float *x = own_of(h, b), *v[MAX_SLOTS];
    float *out = out_of(h, b), (*z)[TILE];
    int64_t M = h->K + 1;
    if (posix_memalign((void **)&z, 64, sizeof *z * M)) return 0;
    EACH(k, h->K) v[k] = slot_of(h, b, k);
    vec zeros = all(0), kept = all((float)(M - 2 * h->trim));
    for (int64_t i = from; i < to; i += TILE) {
        int64_t width = fewer(TILE, to - i);
        memset(z, 0, sizeof *z * (width == TILE ? 1 : M));
        EACH(k, h->K) {
            float *wire = z[k + 1];
            vec own_zeros = all(0);
            EACH(line, TILE / 16) __builtin_prefetch(v[k] + i + 2 * TILE + 16 * line);
            if (width == TILE) EACH(t, TILE / LANES) AT(wire + t * LANES) = AT(v[k] + i + t * LANES) - AT(x + i + t * LANES);
            else EACH(c, width) wire[c] = v[k][i + c] - x[i + c];
            EACH(t, TILE / LANES) own_zeros += AT(wire + t * LANES) - AT(wire + t * LANES);
            zeros += own_zeros;
        }
        EACH(pair, h->num_wires / 2) {
            float *low = z[h->wires[2 * pair]], *high = z[h->wires[2 * pair + 1]];
            EACH(t, TILE / LANES) {
                vec p = AT(low + t * LANES), q = AT(high + t * LANES);
                AT(low + t * LANES) = min8(p, q), AT(high + t * LANES) = max8(p, q);
            }
        }
        float *sum = z[h->trim];
        for (int64_t rank = h->trim + 1; rank < M - h->trim; rank++) EACH(t, TILE / LANES) AT(sum + t * LANES) += AT(z[rank] + t * LANES);
        EACH(t, TILE / LANES) AT(sum + t * LANES) /= kept;
        EACH(c, width) out[i + c] = sum[c] + x[i + c];
    }
    free(z);
    return is_finite(zeros);
}

int32_t middle(const neighbourhood *h) { return in_threads(h, middle_job, NULL); }

/* Whether this processor has the instructions that this file is compiled for. */
int32_t runs_here(void) {
#if defined(__x86_64__)
    return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma");
#else
    return 1;
#endif
}
