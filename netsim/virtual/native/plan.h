/* A plan: what is done with models in which order, as numbers.

Each entry begins with its length and its kind, length * 8 + kind. Rows are where models lie; a row that nobody needs any
more is given out again at once, since a plan is played in its order. `netsim/virtual/native/__init__.py` reads the same. */

#include <stdint.h>

void use_large_pages(void *from, int64_t size); /* of what is looked at here and there */

enum { TRAIN, MIX, PUBLISH, DROP, STEPS, GIVE, ABSORB, REFUND }; /* the kinds: four of `rounds`, four of `pushes` */

#define HEAD(kind, size) ((size) << 3 | (kind))
#define KIND(op) ((op)[0] & 7)
#define SIZE(op) ((op)[0] >> 3)

enum { TRAIN_PEER = 1, TRAIN_ROUND, TRAIN_ROW, TRAIN_STEPS, TRAIN_SIZE };
enum { PUBLISH_PEER = 1, PUBLISH_ROUND, PUBLISH_SNAPSHOT, PUBLISH_ROW, PUBLISH_SIZE }; /* the peer's model, as it is then */
enum { DROP_SNAPSHOT = 1, DROP_SIZE };                                    /* it is needed no more */
enum { MIX_PEER = 1, MIX_ROUND, MIX_IS_LAST, MIX_IS_CATCHING_UP, MIX_DEGREE, MIX_ROW, MIX_INTO, MIX_NUM_SLOTS, MIX_SLOTS };

/* An entry of `pushes`. The rest is the number of local steps, or the rows of shares. */
enum { EVENT_PEER = 1, EVENT_ROUND, EVENT_REST };

typedef struct { /* what follows a mixing event for each model that was heard */
    int32_t row, snapshot, author, age, steps, degree, samples, seq_high, seq_low;
} slot;
