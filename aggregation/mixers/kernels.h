/* The types and the threads that all passes share. */

#include <math.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>
#if defined(__AVX2__) && defined(__FMA__) && defined(__F16C__)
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

static inline int64_t fewer(int64_t a, int64_t b) { return a < b ? a : b; }
static inline vec all(float a) { return (vec){a, a, a, a, a, a, a, a}; }
static inline int32_t bits_of(float a) { return ((union { float f; int32_t i; }){.f = a}).i; }
static inline float float_of(int32_t a) { return ((union { int32_t i; float f; }){.i = a}).f; }

/* A job is one stripe of one node. Jobs are independent, so the number of threads changes no bit. */
typedef int32_t (*job)(const neighbourhood *h, const void *with, int64_t b, int64_t from, int64_t to);

int32_t in_threads(const neighbourhood *h, job run, const void *with);
