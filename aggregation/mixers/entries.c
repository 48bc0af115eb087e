/* Passes that treat each entry of one node by itself. Each gives the bits of the torch code named at it. */

#include "kernels.h"

/* `kernels.on_entries` writes it. Each pass names its vectors and its numbers. */
typedef struct {
    int64_t num, threads;
    void *vectors[5];
    double numbers[4];
} entries;

/* Begins the pass `name`. Its body does the entries `from` to `to` of `e`, and returns 0 if torch must repeat all. */
#define PASS(name)                                                                                             \
    static inline int32_t name##_span(const entries *e, int64_t from, int64_t to);                             \
    static int32_t name##_job(const neighbourhood *h, const void *e, int64_t b, int64_t from, int64_t to) {    \
        return name##_span(e, from, to);                                                                       \
    }                                                                                                          \
    int32_t name(const entries *e) {                                                                           \
        return in_threads(&(neighbourhood){.K = 3, .threads = e->threads, .B = 1, .W = e->num}, name##_job, e); \
    }                                                                                                          \
    static inline int32_t name##_span(const entries *e, int64_t from, int64_t to)

/* The compiler vectorizes this loop, because no entry depends on another one. */
#define SPAN(i) _Pragma("GCC ivdep") for (int64_t i = from; i < to; i++)

/* `is_a ? a : b` without a branch, which would keep a loop from being vectorized. */
static inline float either(int32_t is_a, float a, float b) { return float_of((bits_of(a) & -is_a) | (bits_of(b) & (is_a - 1))); }

/* `torch.maximum`, which keeps NaN. */
static inline float larger(float a, float b) { return either((a > b) | (a != a), a, b); }

/* `torch.nan_to_num`. The bits of the largest number are just below those of infinity. */
static inline float as_number(float a) { return either(a == a, float_of(bits_of(a) - (a - a != 0)), 0); }

/* `torch.lerp` for a weight from 0 to 1. It starts from the nearer end. */
static inline float between(float a, float b, float w) { return fmaf(either(w < 0.5f, w, w - 1), b - a, either(w < 0.5f, a, b)); }

/* Local steps ---------------------------------------------------------------------------------------------------------- */

/* `Adam.update` up to the root */
PASS(adam_moments) {
    float *g = e->vectors[0], *m = e->vectors[1], *s = e->vectors[2], *corrected = e->vectors[3];
    float rate_m = 1 - e->numbers[0], beta2 = e->numbers[1], rate_s = 1 - e->numbers[1], start_s = e->numbers[2];
    SPAN(i) {
        float square = fmaf(rate_s * g[i], g[i], s[i] * beta2);
        m[i] = between(m[i], g[i], rate_m);
        s[i] = square;
        corrected[i] = square / start_s;
    }
    return 1;
}

/* `Adam.update` after the root, and the move of `GradientStep.follow` */
PASS(adam_move) {
    float *x = e->vectors[0], *m = e->vectors[1], *root = e->vectors[2];
    float start_m = e->numbers[0], epsilon = e->numbers[1], decay = e->numbers[2], rate = e->numbers[3];
    SPAN(i) {
        float step = m[i] / start_m / (root[i] + epsilon);
        x[i] -= rate * either(decay != 0, step + decay * x[i], step);
    }
    return 1;
}

/* The end of a round ---------------------------------------------------------------------------------------------------- */

/* `momentum._move_exactly` */
PASS(momentum) {
    float *x = e->vectors[0], *last = e->vectors[1], factor = e->numbers[0];
    SPAN(i) {
        float y = x[i];
        x[i] = (y - last[i]) * factor + y;
        last[i] = y;
    }
    return 1;
}

/* `best_model._keep_mean` */
PASS(keep_mean) {
    float *x = e->vectors[0], *iterate = e->vectors[1], *mean = e->vectors[2], rate = e->numbers[0];
    SPAN(i) {
        float z = x[i];
        iterate[i] = z;
        x[i] = mean[i] = between(mean[i], z, rate);
    }
    return 1;
}

/* `best_model._keep_mean_of_two` */
PASS(keep_mean_of_two) {
    float *x = e->vectors[0], *iterate = e->vectors[1], *last = e->vectors[2], weight = e->numbers[0];
    SPAN(i) {
        float y = x[i];
        iterate[i] = y;
        x[i] = between(y, last[i], weight);
    }
    return 1;
}

/* `pieces.correct` */
PASS(correct) {
    float *local = e->vectors[0], *sent = e->vectors[1], *base = e->vectors[2];
    SPAN(i) local[i] += base[i] - sent[i];
    return 1;
}

/* Shared squares -------------------------------------------------------------------------------------------------------- */

/* `shared_squares._local_squares`. `out` may be `added`. */
PASS(local_squares) {
    float *squares = e->vectors[0], *added = e->vectors[1], *out = e->vectors[2];
    float left = e->numbers[0], filled = e->numbers[1], precision = e->numbers[2];
    SPAN(i) out[i] = as_number(larger(squares[i] - added[i] * left, precision * squares[i]) / filled);
    return 1;
}

/* `coarse_squares._disclosed_units` */
PASS(disclose) {
    float *units = e->vectors[1], size = e->numbers[0], small = e->numbers[1], gain = e->numbers[2];
    for (int64_t inputs = e->numbers[3], first = from / inputs * inputs; first < to; first += inputs) {
        float *restrict squares = (float *)e->vectors[0] + first, *restrict pattern = e->vectors[2];
        float *restrict out = (float *)e->vectors[3] + first;
        float unit = units[first / inputs], factor = unit < size ? unit / size : 1;
        const float *source = unit < size ? pattern : squares;
        for (int64_t i = from > first ? from - first : 0, end = fewer(inputs, to - first); i < end; i++) {
            float shown = factor * source[i];
            out[i] = shown * either((shown >= small) & (unit >= small), 1, 0) / gain;
        }
    }
    return 1;
}

/* `coarse_squares.rounded` */
PASS(nearest_powers) {
    float *squares = e->vectors[0], *out = e->vectors[1];
    int32_t one = bits_of(1), middle = e->numbers[0], step = e->numbers[1], low = bits_of(1 / e->numbers[2]), high = bits_of(e->numbers[2]);
    int32_t fine = 1;
    SPAN(i) {
        int32_t bits = bits_of(squares[i]), within = bits < low ? low : bits > high ? high : bits;
        out[i] = either(bits > 0, float_of(((within + (step - middle)) & -step) + one), 0);
        fine &= squares[i] == squares[i];
    }
    return fine;
}

/* `coarse_squares.exponents_of` */
PASS(exponents_of) {
    float *powers = e->vectors[0];
    uint8_t *exponents = e->vectors[1];
    SPAN(i) exponents[i] = bits_of(powers[i]) >> 23;
    return 1;
}

/* `coarse_squares.powers_of_two` */
PASS(powers_of_two) {
    float *powers = e->vectors[0];
    uint8_t *exponents = e->vectors[1];
    SPAN(i) powers[i] = float_of(exponents[i] << 23);
    return 1;
}

/* The sum in `coarse_squares.bounded_mean` */
PASS(add_share) {
    float *mean = e->vectors[0], *squares = e->vectors[1], factor = e->numbers[0];
    SPAN(i) mean[i] += factor * squares[i];
    return 1;
}

/* `shared_squares._pass_piece`. `local` may be `added`. */
PASS(pass_to_adam) {
    float *disclosed = e->vectors[0], *shared = e->vectors[1], *local = e->vectors[2];
    float *squares = e->vectors[3], *added = e->vectors[4];
    float least = e->numbers[0], own_part = e->numbers[1], filled = e->numbers[2];
    SPAN(i) {
        float own = local[i], share = larger(either(disclosed[i] <= 0, 1, 0), least);
        float used = larger(larger(share * own, shared[i]), own * own_part);
        squares[i] = used * filled;
        added[i] = (used - own) * filled;
    }
    return 1;
}
