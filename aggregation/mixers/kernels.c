/* The passes of mixing rules over float32 vectors. Each reads a vector once, and gives the bits of the torch code named
at it. A pass returns 0 if it meets NaN or infinity, or cannot do the work. The caller then uses torch. */

#include "kernels.h"
#if defined(__x86_64__)
#include <cpuid.h>
#endif

static inline const float *own_of(const neighbourhood *h, int64_t b) { return h->own + b * h->own_stride; }
static inline float *out_of(const neighbourhood *h, int64_t b) { return (float *)h->out + (h->top + b) * h->width + h->left; }
static inline int32_t is_ok(const neighbourhood *h, int64_t b, int64_t k) { return h->ok[(h->top + b) * h->K + k]; }

/* An empty slot counts as the local vector. */
static inline const float *slot_of(const neighbourhood *h, int64_t b, int64_t k) {
    if (!is_ok(h, b, k)) return own_of(h, b);
    return h->slots[h->is_listed ? k : 0] + k * h->step + (h->rows ? h->rows[b * h->K + k] : b) * h->stride;
}

#ifdef IS_AVX2
#include <immintrin.h>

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

int32_t in_threads(const neighbourhood *h, job run, const void *with) {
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

/* `averaging.ExactMean`. Each node has K + 1 coefficients, its own first. `out` is `own` -------------------------------- */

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
    return in_threads(h, exact_mean_job, NULL);
}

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
    unsigned eax, ebx, ecx, edx; /* gcc 8 and clang 14 cannot ask for "f16c" by name */
    int has_f16c = __get_cpuid(1, &eax, &ebx, &ecx, &edx) && (ecx & bit_F16C);
    return has_f16c && __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma");
#else
    return 1;
#endif
}
