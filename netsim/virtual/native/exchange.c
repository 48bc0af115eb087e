/* Rounds of all peers of a virtual world on a graph that does not change: events, messages, links, who mixes what when.

This is the daemon's exchange core (`peer/core/rounds/exchange.py`, `peer/core/rounds/snapshots.py`), its shell
(`netsim/virtual/exchanges/rounds.py`) and the wire (`netsim/virtual/wire.py`) in C, step by step and in the same order.
The reasons are explained there. `tests/netsim/conformance/test_native_rounds.py` checks that both give the same.

What is due at one instant comes in the order of planning, which is counted together with the events of Python's queue. */

#include "plan.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

#define EACH_EDGE(e, i) for (int32_t e = w->first_edge[i]; e < w->first_edge[(i) + 1]; e++)

enum { OFFER, SEEN, WANT, REFUSE, BUSY, MODEL, BROKEN, DIALED, LINK_GONE, BEGIN, TRAINED, WAKE }; /* events; first the messages */
enum { IDLE, QUEUED, WANTED, CHECKING, WAITING };                                            /* of a feed */
enum { TRAINING, GATHERING, MIXING, DONE };                                                  /* phases */
enum { PLACES = 8, PLACES_EACH = 2, MAX_WAITING = 32, MAX_WAITING_EACH = 4 }; /* `peer/core/downloads.py` */
enum { MAX_STEPS = 8, MAX_FAILURES = 2 };                                      /* `peer/core/rounds/stream.py` */
enum { NO_STATE, INITIAL };                                                    /* digests of public copies */
enum { WHOLE = -1 };                                                           /* in place of a number of differences */
static const double REDIAL_S = 2.0;
static const int64_t SEQ_PER_LIFE = (int64_t)1 << 32;

typedef struct {
    double at;
    int64_t planned, id; /* `id`: of a request; which break, which life */
    int32_t kind, on, snapshot, life; /* `on`: an edge of the receiver, or a peer */
    int64_t size;                     /* of a transfer */
} event;

typedef struct { /* over an edge of the sender, or that has come over an edge of the receiver */
    int64_t id;
    int32_t edge, kind, snapshot;
} message;

typedef struct {
    message *all;
    int32_t num, room;
} messages;

typedef struct { /* as in `peer.core.rounds.snapshots` */
    int64_t offers_sent, offers_received, offers_repeated, offers_replayed, requests_sent, requests_refused, requests_timed_out,
        requests_failed, requests_unknown, models_served, models_received, changes_received, models_late, models_admitted,
        models_refused, rounds_skipped;
} counts;

typedef struct { /* the digests of a public copy, and of the states before its last differences, the newest first */
    uint64_t state, bases[MAX_STEPS];
    int32_t num_steps;
} history;

typedef struct { /* a neighbour's public copy, as `StreamCore` and its shell see it */
    history offered;
    int64_t offered_seq; /* 0: there is no offer */
    uint64_t held, wanted;
    int32_t failures, num_wanted; /* `num_wanted`: the differences of the planned fetch */
    int8_t has_held, has_way;
} replica;

typedef struct { /* one neighbour, as a peer sees it */
    double feed_timer, offer_timer; /* INFINITY: not set */
    double banned_until;
    int64_t heard_seq, taken_seq, first_id, last_id;
    int32_t feed_timer_set, offer_timer_set; /* how many timers were set before */
    int32_t neighbour, opposite;             /* `opposite`: the same link from the other end */
    int32_t newest, current, admitted;       /* snapshots */
    int32_t outside_offer;                   /* of somebody who is no neighbour now */
    int32_t attempts, queued_at, offer_attempts;
    int32_t breaks;        /* the number of the break that it has not noticed; 0: there is none */
    int8_t state;          /* of the feed */
    int8_t is_neighbour;   /* there is a feed, and it is told of snapshots */
    int8_t is_linked;      /* the core knows of a link */
    int8_t stands, dialed; /* the wire's link */
    int8_t request_counts;
    int8_t num_uploads; /* to the neighbour */
} edge;

typedef struct {
    double began_at, trained_at, closes_at, deadline, armed_at; /* INFINITY: not */
    uint64_t random;
    int64_t seq;
    uint64_t public, sent; /* digests of the public copy: in the checkpoint, and as last sent */
    int32_t life, trained_round, steps, degree;
    int32_t next_round, published, num_published, num_neighbours, num_linked, num_fresh, num_needed;
    int32_t num_wanted, num_queued, num_lined_up, num_timers_set, num_uploads;
    int8_t phase, is_there, is_training;
    messages unchecked, waiting; /* models that came during local steps; uploads without a place */
} peer;

typedef struct { /* a model that was published; `row`: where it lies */
    int64_t seq;
    int32_t row, author, round, steps, degree, samples, num_holders;
    history copy;
} snapshot;

typedef struct {
    int32_t *all, num, room;
} numbers;

typedef struct {
    /* What Python sets. */
    int32_t num_peers, total_rounds, gossip_steps, merge_steps, max_age_rounds, kept, max_requests, max_attempts;
    double quorum, deadline_s, interval_s, patience_s;
    double offer_retry_s, offer_retry_max_s, fetch_retry_s, fetch_retry_max_s, silence_s;
    int64_t model_bytes, difference_bytes; /* `difference_bytes`: 0 without public copies */
    const int32_t *first_edge, *neighbours, *opposite;
    const uint8_t *is_wanted, *is_exchange;    /* neighbours now, by edge; by round: NULL if all are */
    const int32_t *num_steps, *num_samples;    /* of peers */
    const double *latency_s, *training_s;      /* by edge; by peer: NULL to be asked for */
    const uint64_t *randoms;                   /* of peers, and that of the wire */
    double (*ask_training_s)(int32_t peer, int32_t round);
    int64_t (*ask_size)(int32_t kind, int64_t id, int32_t author, int64_t seq, int32_t round, int32_t steps, int32_t samples,
                        int32_t degree);
    void (*tell_fault)(int32_t peer, int32_t culprit);
    void (*tell_rounds)(void);
    /* What both keep. */
    double now, until, loss; /* events after `until`, and of that instant those planned after `until_planned`, are left */
    double alone_from;       /* as in `IsolationDetector`, for the only peer that is online */
    int64_t planned, until_planned, num_played, num_messages, num_lost, num_broken, node_rounds;
    int64_t *bytes_in, *bytes_out;
    int32_t *exchanges, *rounds, *rows; /* of peers: the exchange and the round that they are in, where their models are */
    uint8_t *is_done;
    int32_t *plan;
    int64_t *due, *arrived, *unmixed; /* of peers, as in `WeightTally` */
    int64_t plan_size, plan_room; /* beyond `plan_room` there is room for one more event */
    counts counts;
    int64_t copies_fetched, copies_moved;
    int32_t num_there, num_ahead, num_done, reached; /* of those there: beyond round `reached`; done */
    int32_t num_rows, num_held, num_events, failed;
    /* Ours. */
    uint64_t random;
    int64_t sizes[5];
    peer *peers;
    edge *edges;
    replica *replicas; /* by edge; NULL without public copies */
    event *events;
    snapshot *snapshots;
    int32_t *holders; /* of rows */
    numbers free_rows, free_snapshots;
    messages said; /* what a peer has to say when all else is done */
    int32_t room_events, room_rows, num_snapshots, room_snapshots, num_breaks;
} world;

static int32_t owner(const world *w, int32_t e) { return w->edges[w->edges[e].opposite].neighbour; }

#include "events.h"

/* The plan; snapshots, rows, and who needs them ----------------------------------------------------------------------------- */

static int32_t *write_down(world *w, int32_t kind, int32_t size) {
    int32_t *op = w->plan + w->plan_size;
    w->plan_size += size;
    op[0] = HEAD(kind, size);
    return op;
}

static int32_t take_row(world *w) {
    int32_t row = w->free_rows.num ? w->free_rows.all[--w->free_rows.num] : w->num_rows++;
    w->holders = with_room(w, w->holders, sizeof row, row, &w->room_rows);
    if (!has_place(w, w->holders)) return 0;
    w->holders[row] = 1;
    w->num_held++;
    return row;
}

static void let_go(world *w, int32_t row) {
    if (--w->holders[row]) return;
    append(w, &w->free_rows, row);
    w->num_held--;
}

static int32_t hold(world *w, int32_t s) {
    w->snapshots[s].num_holders++;
    return s;
}

static void release(world *w, int32_t s) {
    if (s == NONE || --w->snapshots[s].num_holders) return;
    write_down(w, DROP, DROP_SIZE)[DROP_SNAPSHOT] = s;
    let_go(w, w->snapshots[s].row);
    append(w, &w->free_snapshots, s);
}

static void replace(world *w, int32_t *held, int32_t s) {
    int32_t old = *held;
    *held = s == NONE ? NONE : hold(w, s);
    release(w, old);
}

static void add(world *w, messages *list, message one) { /* what it tells of is held */
    list->all = with_room(w, list->all, sizeof one, list->num, &list->room);
    if (has_place(w, list->all)) hold(w, one.snapshot), list->all[list->num++] = one;
}

/* Public copies: `peer/core/rounds/stream.py` ------------------------------------------------------------------------------------ */

static uint64_t digest(uint64_t of, int64_t with) {
    uint64_t state = (of ^ of >> 31) * 0xBF58476D1CE4E5B9u + (uint64_t)with * 0x9E3779B97F4A7C15u;
    state = (state ^ state >> 29) * 0x94D049BB133111EBu;
    return state ^ state >> 32;
}

static void move_copy(world *w, int32_t i, history *to) {
    peer *p = w->peers + i;
    const history *old = p->published == NONE ? NULL : &w->snapshots[p->published].copy;
    int32_t num = old && old->state == p->public ? old->num_steps - (old->num_steps == MAX_STEPS) : 0;
    to->state = p->sent = digest(p->public, w->exchanges[i]);
    to->bases[0] = p->public, to->num_steps = num + 1;
    if (num) memcpy(to->bases + 1, old->bases, sizeof *to->bases * num);
}

static void plan_fetch(world *w, int32_t e, int32_t s) {
    replica *r = w->replicas + e;
    r->has_way = 1, r->num_wanted = WHOLE, r->wanted = NO_STATE;
    if (r->offered_seq != w->snapshots[s].seq) return;
    r->wanted = r->offered.state;
    uint64_t held = r->has_held ? r->held : INITIAL;
    int32_t num = held == r->wanted ? 0 : WHOLE;
    for (int32_t k = 0; num == WHOLE && k < r->offered.num_steps; k++) num = r->offered.bases[k] == held ? k + 1 : WHOLE;
    if (r->failures < MAX_FAILURES && num * w->difference_bytes < w->model_bytes) r->num_wanted = num;
}

static int64_t lacks_bytes(const world *w, int32_t e) {
    const replica *r = w->replicas ? w->replicas + e : NULL;
    if (!r || !r->has_way || r->num_wanted == WHOLE) return w->model_bytes;
    return r->num_wanted ? r->num_wanted * w->difference_bytes : 1;
}

static void copy_arrived(world *w, replica *r) {
    if (!r->has_way) return;
    *(r->num_wanted == WHOLE ? &w->copies_fetched : &w->copies_moved) += 1;
    r->held = r->wanted, r->has_held = 1;
    r->has_way = r->failures = 0;
}

/* The wire ------------------------------------------------------------------------------------------------------------- */

static int is_lost(world *w) {
    return w->loss > 0 && drawn(&w->random) < w->loss;
}

static void send(world *w, const message *m) {
    int32_t from = owner(w, m->edge);
    int64_t id = m->id;
    if (w->replicas && m->kind == WANT) plan_fetch(w, m->edge, m->snapshot);
    int32_t newest = w->replicas && m->kind == OFFER ? w->peers[from].published : NONE; /* an offer has its history */
    if (!w->sizes[m->kind]) { /* all of a kind count for as much as the first */
        const snapshot *s = w->snapshots + m->snapshot;
        if (newest != NONE) id = w->snapshots[newest].copy.num_steps;
        w->sizes[m->kind] = w->ask_size(m->kind, id, s->author, s->seq, s->round, s->steps, s->samples, s->degree);
    }
    w->num_messages++;
    w->bytes_out[from] += w->sizes[m->kind];
    if (is_lost(w)) {
        w->num_lost++;
        release(w, m->snapshot);
        return;
    }
    if (newest != NONE) id = hold(w, newest);
    plan_event(w, (event){w->now + w->latency_s[m->edge], 0, id, m->kind, w->edges[m->edge].opposite, m->snapshot, 0});
}

static void begin_upload(world *w, int32_t i, const message *m) {
    peer *p = w->peers + i;
    edge *f = w->edges + m->edge;
    p->num_uploads++, f->num_uploads++;
    w->num_messages++;
    int lost = is_lost(w);
    w->num_lost += lost;
    double at = w->now + (lost ? w->silence_s : w->latency_s[m->edge]);
    plan_event(w, (event){at, 0, m->id, lost ? BROKEN : MODEL, f->opposite, m->snapshot, p->life, lacks_bytes(w, f->opposite)});
}

static void upload(world *w, int32_t i, const message *m) {
    peer *p = w->peers + i;
    if (p->num_uploads < PLACES && w->edges[m->edge].num_uploads < PLACES_EACH) {
        begin_upload(w, i, m);
        return;
    }
    int32_t num_own = 1;
    for (int32_t k = 0; k < p->waiting.num; k++) num_own += p->waiting.all[k].edge == m->edge;
    if (p->waiting.num < MAX_WAITING && num_own <= MAX_WAITING_EACH) {
        add(w, &p->waiting, *m);
        release(w, m->snapshot);
    } else {
        message no = *m;
        no.kind = BUSY;
        send(w, &no);
    }
}

static void end_upload(world *w, int32_t e, int32_t life) { /* on edge e; the next is for who has fewest, then for who waits longest */
    int32_t i = owner(w, e);
    peer *p = w->peers + i;
    if (life != p->life) return;
    p->num_uploads--, w->edges[e].num_uploads--;
    while (p->num_uploads < PLACES) {
        int32_t best = NONE, fewest = PLACES_EACH;
        for (int32_t k = 0; k < p->waiting.num; k++) {
            int32_t num = w->edges[p->waiting.all[k].edge].num_uploads;
            if (num < fewest) best = k, fewest = num;
        }
        if (best == NONE) return;
        message next = p->waiting.all[best];
        memmove(p->waiting.all + best, p->waiting.all + best + 1, sizeof next * (--p->waiting.num - best));
        begin_upload(w, i, &next);
    }
}

static void dial(world *w, int32_t e, double after_s) {
    edge *a = w->edges + e, *b = w->edges + a->opposite;
    if (a->stands || a->dialed) return;
    a->dialed = b->dialed = 1;
    int32_t first = b->neighbour < a->neighbour ? e : a->opposite; /* is told first that the link stands */
    plan_event(w, (event){w->now + (after_s + 2 * w->latency_s[e]), 0, 0, DIALED, first, NONE, 0});
}

static void break_link(world *w, int32_t e, double after_s) { /* the owner of `e` notices later, unless it stands again by then */
    w->edges[e].breaks = ++w->num_breaks;
    plan_event(w, (event){w->now + after_s, 0, w->num_breaks, LINK_GONE, e, NONE, 0});
}

static void part(world *w, int32_t e, double after_s) {
    int32_t other = w->edges[e].opposite;
    w->edges[e].stands = w->edges[other].stands = 0;
    break_link(w, e, after_s);
    break_link(w, other, after_s);
}

/* Feeds ---------------------------------------------------------------------------------------------------------------- */

static void set_timer(peer *p, double *timer, int32_t *set, double at) { *timer = at, *set = ++p->num_timers_set; }

static void grant(world *w, peer *p, int32_t e) {
    edge *f = w->edges + e;
    f->state = WANTED;
    p->num_wanted++;
    if (f->current != f->newest) replace(w, &f->current, f->newest), f->attempts = 0;
    f->last_id++;
    set_timer(p, &f->feed_timer, &f->feed_timer_set, w->now + w->patience_s);
    w->counts.requests_sent++;
    add(w, &w->said, (message){f->last_id, e, WANT, f->current});
}

static void line_up(world *w, peer *p, int32_t e) {
    edge *f = w->edges + e;
    f->state = QUEUED;
    if (p->num_wanted < w->max_requests && !p->num_queued && p->phase != DONE) {
        grant(w, p, e);
        return;
    }
    f->queued_at = ++p->num_lined_up;
    p->num_queued++;
}

static void grant_requests(world *w, int32_t i) {
    peer *p = w->peers + i;
    while (p->num_queued && p->num_wanted < w->max_requests && p->phase != DONE) {
        int32_t first = NONE;
        EACH_EDGE(e, i) {
            if (w->edges[e].state == QUEUED && (first == NONE || w->edges[e].queued_at < w->edges[first].queued_at)) first = e;
        }
        p->num_queued--;
        grant(w, p, first);
    }
}

static void leave_line(peer *p, const edge *f) {
    p->num_wanted -= f->state == WANTED;
    p->num_queued -= f->state == QUEUED;
}

static void look_for_news(world *w, peer *p, int32_t e) {
    const edge *f = w->edges + e;
    if (f->state == IDLE && f->newest != NONE && w->snapshots[f->newest].seq > f->taken_seq) line_up(w, p, e);
}

static void finish(world *w, peer *p, int32_t e) { /* the work on `current` is over */
    edge *f = w->edges + e;
    int64_t seq = w->snapshots[f->current].seq;
    if (seq > f->taken_seq) f->taken_seq = seq;
    replace(w, &f->current, NONE);
    f->feed_timer = INFINITY, f->attempts = 0, f->state = IDLE;
    look_for_news(w, p, e);
}

static void fail(world *w, int32_t i, int32_t e) {
    peer *p = w->peers + i;
    edge *f = w->edges + e;
    p->num_wanted--;
    f->attempts++;
    w->counts.requests_failed++;
    if (f->attempts < w->max_attempts) {
        f->state = WAITING;
        double after_s = pause_s(w->fetch_retry_s, w->fetch_retry_max_s, f->attempts - 1, &p->random);
        set_timer(p, &f->feed_timer, &f->feed_timer_set, w->now + after_s);
    } else {
        finish(w, p, e);
    }
    grant_requests(w, i);
}

static void fetch_failed(world *w, int32_t i, int32_t e, int64_t id) {
    const edge *f = w->edges + e;
    if (f->is_neighbour && f->state == WANTED && f->last_id == id) fail(w, i, e);
}

static void hear_offer(world *w, int32_t i, int32_t e, int32_t s) {
    edge *f = w->edges + e;
    int64_t seq = w->snapshots[s].seq, last_id = f->last_id;
    if (seq < f->heard_seq) {
        w->counts.offers_replayed++;
    } else {
        *(seq > f->heard_seq ? &w->counts.offers_received : &w->counts.offers_repeated) += 1;
        f->heard_seq = seq;
        if (f->is_neighbour) {
            replace(w, &f->newest, s);
            look_for_news(w, w->peers + i, e);
        } else if (f->is_linked) {
            replace(w, &f->outside_offer, s);
        }
    }
    if (f->last_id == last_id) add(w, &w->said, (message){0, e, SEEN, s});
}

static void open_feed(world *w, peer *p, int32_t e) {
    edge *f = w->edges + e;
    int64_t id = f->first_id ? 0 : (int64_t)(1 + (0x1p52 - 1) * drawn(&p->random));
    if (id) f->first_id = id, f->last_id = id - 1;
    f->is_neighbour = 1, f->taken_seq = -1;
    if (f->outside_offer == NONE) return;
    replace(w, &f->newest, f->outside_offer);
    replace(w, &f->outside_offer, NONE);
    look_for_news(w, p, e);
}

static void close_feed(world *w, int32_t i, int32_t e) {
    edge *f = w->edges + e;
    leave_line(w->peers + i, f);
    f->feed_timer = INFINITY, f->state = IDLE, f->is_neighbour = 0, f->attempts = 0;
    if (f->heard_seq < 0) f->first_id = 0;
    if (f->newest != NONE && w->snapshots[f->newest].round >= w->exchanges[i] && f->is_linked) {
        int was_admitted = f->admitted != NONE && w->snapshots[f->admitted].seq == w->snapshots[f->newest].seq;
        if (was_admitted || w->snapshots[f->newest].seq > f->taken_seq) replace(w, &f->outside_offer, f->newest);
    }
    replace(w, &f->newest, NONE), replace(w, &f->current, NONE), replace(w, &f->admitted, NONE);
}

/* Offers --------------------------------------------------------------------------------------------------------------- */

static void offer(world *w, peer *p, int32_t e) {
    edge *r = w->edges + e;
    double after_s = pause_s(w->offer_retry_s, w->offer_retry_max_s, r->offer_attempts++, &p->random);
    set_timer(p, &r->offer_timer, &r->offer_timer_set, w->now + after_s);
    w->counts.offers_sent++;
    add(w, &w->said, (message){0, e, OFFER, p->published});
}

static void offer_anew(world *w, peer *p, int32_t e) {
    w->edges[e].offer_attempts = 0;
    if (p->published != NONE) offer(w, p, e);
}

static void publish(world *w, int32_t i) {
    peer *p = w->peers + i;
    int32_t s = w->free_snapshots.num ? w->free_snapshots.all[--w->free_snapshots.num] : w->num_snapshots++;
    w->snapshots = with_room(w, w->snapshots, sizeof *w->snapshots, s, &w->room_snapshots);
    if (!has_place(w, w->snapshots)) return;
    w->snapshots[s] = (snapshot){++p->seq, w->rows[i], i, w->exchanges[i], p->steps, p->degree, w->num_samples[i], 0, {0}};
    if (w->replicas) move_copy(w, i, &w->snapshots[s].copy);
    w->holders[w->rows[i]]++;
    int32_t *op = write_down(w, PUBLISH, PUBLISH_SIZE);
    op[PUBLISH_PEER] = i, op[PUBLISH_ROUND] = w->exchanges[i], op[PUBLISH_SNAPSHOT] = s, op[PUBLISH_ROW] = w->rows[i];
    replace(w, &p->published, s);
    p->num_published++;
    EACH_EDGE(e, i) {
        if (!w->edges[e].is_neighbour) continue;
        w->edges[e].offer_attempts = 0;
        if (w->edges[e].is_linked) w->edges[e].request_counts = 1, offer(w, p, e);
    }
}

static void hear_want(world *w, int32_t i, const event *z) {
    peer *p = w->peers + i;
    int64_t age = p->seq - w->snapshots[z->snapshot].seq;
    if (age >= w->kept || age >= p->num_published) {
        w->counts.requests_unknown++;
        add(w, &w->said, (message){z->id, z->on, REFUSE, z->snapshot});
        return;
    }
    if (!age && w->edges[z->on].is_neighbour && w->edges[z->on].request_counts) w->edges[z->on].offer_timer = INFINITY;
    w->counts.models_served++;
    add(w, &w->said, (message){z->id, z->on, MODEL, z->snapshot});
}

/* Rounds --------------------------------------------------------------------------------------------------------------- */

static int32_t last_of_rounds(const world *w) { return w->total_rounds * w->gossip_steps; }
static int32_t last_of_all(const world *w) { return w->total_rounds ? last_of_rounds(w) + w->merge_steps : 0; }
static int is_over(const world *w, int32_t exchange) { return w->total_rounds && exchange >= last_of_all(w); }
static int is_merging(const world *w, int32_t exchange) { return w->total_rounds && exchange >= last_of_rounds(w); }
static int has_local_steps(const world *w, int32_t exchange) { return exchange % w->gossip_steps == 0 && !is_merging(w, exchange); }

static int is_resting(const world *w, int32_t exchange) {
    return w->is_exchange && !is_merging(w, exchange) && !w->is_exchange[exchange / w->gossip_steps];
}

static int32_t age_of(const world *w, int32_t i, int32_t s) { /* in rounds; below 0: ahead */
    return w->exchanges[i] / w->gossip_steps - w->snapshots[s].round / w->gossip_steps;
}

static int may_be_mixed(const world *w, int32_t i, int32_t e) {
    return w->edges[e].admitted != NONE && age_of(w, i, w->edges[e].admitted) <= w->max_age_rounds;
}

static int by_size(const void *one, const void *other) {
    int32_t a = *(const int32_t *)one, b = *(const int32_t *)other;
    return (a > b) - (a < b);
}

static int32_t num_missed(world *w, int32_t i) {
    int32_t ahead = (w->exchanges[i] / w->gossip_steps + w->max_age_rounds + 1) * w->gossip_steps - 1, most = 0, num = 0;
    int32_t found[w->first_edge[i + 1] - w->first_edge[i] + 1];
    EACH_EDGE(e, i) {
        if (!may_be_mixed(w, i, e)) continue;
        found[num] = w->snapshots[w->edges[e].admitted].round;
        most = found[num] > most ? found[num] : most;
        num++;
    }
    if (most <= ahead) return 0;
    qsort(found, num, sizeof *found, by_size);
    int32_t median = found[(num - 1) / 2];
    return median > ahead ? median - w->exchanges[i] : 0;
}

static void close_round_if_ready(world *w, int32_t i) {
    peer *p = w->peers + i;
    if (p->phase != GATHERING) return;
    int met_quorum = p->num_fresh >= p->num_needed, has_slots = 0;
    if (!met_quorum && w->now < p->deadline) return;
    double awaited_until = -INFINITY;
    EACH_EDGE(e, i) {
        const edge *f = w->edges + e;
        has_slots |= may_be_mixed(w, i, e);
        if (f->state == WANTED && f->feed_timer > awaited_until) awaited_until = f->feed_timer;
    }
    if (!has_slots && !met_quorum && awaited_until > w->now) {
        p->closes_at = awaited_until;
        return;
    }
    int32_t missed = num_missed(w, i), last = last_of_all(w);
    w->counts.rounds_skipped += missed;
    p->next_round = w->exchanges[i] + missed + 1;
    if (last && p->next_round > last) p->next_round = last;
    p->phase = MIXING;
    p->closes_at = INFINITY;
}

static int is_fresh(const world *w, int32_t i, int32_t s) { return s != NONE && w->snapshots[s].round >= w->exchanges[i]; }

static void count_fresh(world *w, int32_t i) {
    peer *p = w->peers + i;
    p->num_fresh = 0;
    EACH_EDGE(e, i) p->num_fresh += w->edges[e].is_linked && is_fresh(w, i, w->edges[e].admitted);
}

static void count_links(world *w, int32_t i) {
    peer *p = w->peers + i;
    p->num_linked = 0;
    EACH_EDGE(e, i) p->num_linked += w->edges[e].is_neighbour && w->edges[e].is_linked;
    p->num_needed = p->num_linked ? (int32_t)ceil(w->quorum * p->num_linked) : 1;
    count_fresh(w, i);
}

static void note_round(world *w, int32_t i) {
    int32_t round = w->exchanges[i] / w->gossip_steps;
    if (w->total_rounds && round > w->total_rounds) round = w->total_rounds;
    w->node_rounds++;
    w->num_ahead += w->rounds[i] <= w->reached && w->reached < round;
    w->rounds[i] = round;
    if (w->peers[i].phase == DONE && !w->is_done[i]) w->is_done[i] = 1, w->num_done++;
    if (2 * w->num_ahead > w->num_there || w->num_done == w->num_there) w->tell_rounds();
}

static void mix(world *w, int32_t i) {
    peer *p = w->peers + i;
    int32_t num = 0, exchange = w->exchanges[i], is_rest = is_resting(w, exchange);
    int32_t *op = w->plan + w->plan_size;
    slot *heard = (slot *)(op + MIX_SLOTS);
    EACH_EDGE(e, i) {
        int32_t other = w->edges[e].neighbour, is_due = !is_rest && w->edges[e].is_neighbour && w->peers[other].is_there;
        w->due[other] += is_due;
        if (is_rest || !may_be_mixed(w, i, e)) continue;
        w->arrived[other] += is_due;
        const snapshot *s = w->snapshots + w->edges[e].admitted;
        int32_t age = age_of(w, i, w->edges[e].admitted);
        heard[num++] = (slot){s->row, w->edges[e].admitted, s->author, age > 0 ? age : 0, s->steps, s->degree, s->samples,
                              (int32_t)(s->seq >> 32), (int32_t)s->seq};
    }
    if (!is_rest) w->unmixed[i] = num ? 0 : w->unmixed[i] + 1;
    int32_t into = take_row(w);
    write_down(w, MIX, MIX_SLOTS + num * (int32_t)(sizeof *heard / sizeof *op));
    op[MIX_PEER] = i, op[MIX_ROUND] = exchange / w->gossip_steps, op[MIX_DEGREE] = p->degree, op[MIX_NUM_SLOTS] = num;
    op[MIX_IS_LAST] = exchange % w->gossip_steps == w->gossip_steps - 1 && !is_merging(w, exchange);
    op[MIX_IS_CATCHING_UP] = p->next_round > exchange + 1;
    p->public = op[MIX_IS_CATCHING_UP] ? digest(p->sent, -1) : p->sent;
    op[MIX_ROW] = w->rows[i], op[MIX_INTO] = into;
    let_go(w, w->rows[i]);
    w->rows[i] = into;
    w->exchanges[i] = p->next_round;
    p->trained_round = NONE;
    count_fresh(w, i);
    p->phase = is_over(w, p->next_round) ? DONE : TRAINING;
    note_round(w, i);
    if (p->phase == DONE) {
        publish(w, i);
        return;
    }
    double next_at = p->began_at + w->interval_s;
    if (!has_local_steps(w, p->next_round) || next_at < w->now) next_at = w->now;
    plan_event(w, (event){next_at, 0, 0, BEGIN, i, NONE, p->life});
}

static void act(world *w, int32_t i) { /* mix if it is time; then say what there is to say; then look at the timers */
    peer *p = w->peers + i;
    if (p->phase == MIXING) mix(w, i);
    for (int32_t k = 0; k < w->said.num; k++) {
        if (w->said.all[k].kind == MODEL) upload(w, i, w->said.all + k);
        else send(w, w->said.all + k);
    }
    w->said.num = 0;
    double due = p->closes_at;
    EACH_EDGE(e, i) {
        const edge *f = w->edges + e;
        if (f->feed_timer < due) due = f->feed_timer;
        if (f->offer_timer < due) due = f->offer_timer;
    }
    if (due < p->armed_at) {
        p->armed_at = due > w->now ? due : w->now;
        plan_event(w, (event){due, 0, 0, WAKE, i, NONE, 0});
    }
}

static void check(world *w, int32_t i, int32_t e, int32_t s) {
    peer *p = w->peers + i;
    edge *f = w->edges + e;
    if (w->replicas) copy_arrived(w, w->replicas + e);
    if (f->is_neighbour && f->state == CHECKING && f->current == s) { /* else its author stopped being a neighbour */
        w->counts.models_admitted++;
        if (f->is_linked) p->num_fresh += is_fresh(w, i, s) - is_fresh(w, i, f->admitted);
        replace(w, &f->admitted, s);
        finish(w, p, e);
    }
    close_round_if_ready(w, i);
}

static int may_hurry(const world *w, int64_t round) { /* as in `ExchangeSchedule` */
    return !w->total_rounds || round * 10 < w->total_rounds;
}

static void trained(world *w, int32_t i) {
    peer *p = w->peers + i;
    int32_t exchange = w->exchanges[i], round = exchange / w->gossip_steps;
    if (has_local_steps(w, exchange) && w->num_steps[i]) {
        if (p->trained_round != round) { /* else it crashed since, and did the same steps before */
            int32_t *op = write_down(w, TRAIN, TRAIN_SIZE);
            op[TRAIN_PEER] = i, op[TRAIN_ROUND] = round, op[TRAIN_ROW] = w->rows[i], op[TRAIN_STEPS] = w->num_steps[i];
        }
        p->trained_round = round;
        p->steps += w->num_steps[i];
    }
    p->degree = p->num_neighbours;
    if (is_resting(w, exchange)) {
        p->next_round = exchange + 1;
        p->phase = MIXING;
    } else {
        publish(w, i);
        p->phase = GATHERING;
        p->deadline = p->closes_at = w->now + w->deadline_s / w->gossip_steps;
        int is_alone = w->now > p->began_at && w->now >= w->alone_from && !p->num_neighbours;
        if (is_alone && may_hurry(w, round)) p->deadline = w->now;
        close_round_if_ready(w, i);
    }
    act(w, i);
    p->is_training = 0;
    for (int32_t k = 0; k < p->unchecked.num; k++) {
        message one = p->unchecked.all[k];
        check(w, i, one.edge, one.snapshot);
        act(w, i);
        release(w, one.snapshot);
    }
    p->unchecked.num = 0;
}

static void begin_round(world *w, int32_t i) {
    peer *p = w->peers + i;
    if (!p->is_there || p->phase != TRAINING) return;
    p->is_training = 1;
    p->trained_at = w->now;
    if (!has_local_steps(w, w->exchanges[i])) {
        trained(w, i);
        return;
    }
    p->began_at = w->now;
    p->trained_at = w->now + (w->training_s ? w->training_s[i] : w->ask_training_s(i, w->exchanges[i]));
    plan_event(w, (event){p->trained_at, 0, 0, TRAINED, i, NONE, p->life});
}

/* What happens --------------------------------------------------------------------------------------------------------- */

static void hear_model(world *w, int32_t i, const event *z) {
    peer *p = w->peers + i;
    edge *f = w->edges + z->on;
    if (f->is_neighbour && (f->state != WANTED || z->id != f->last_id) && (z->id < f->first_id || z->id > f->last_id)) {
        w->tell_fault(i, f->neighbour); /* it answers what was asked before a crash */
        return;
    }
    if (!f->is_neighbour || z->id != f->last_id || f->state == CHECKING || f->current == NONE) {
        w->counts.models_late++;
        return;
    }
    leave_line(p, f);
    f->feed_timer = INFINITY;
    f->state = CHECKING;
    w->counts.models_received++;
    grant_requests(w, i);
    if (p->is_training) add(w, &p->unchecked, (message){0, z->on, MODEL, z->snapshot});
    else check(w, i, z->on, z->snapshot);
}

static void transfer_broke(world *w, int32_t i, int32_t e, int64_t id) {
    if (w->replicas) w->replicas[e].failures++;
    fetch_failed(w, i, e, id);
    close_round_if_ready(w, i);
}

static void end_transfer(world *w, const event *z) {
    int32_t i = owner(w, z->on), from = w->edges[z->on].neighbour;
    int has_come = z->kind == MODEL && w->peers[i].is_there;
    if (has_come) w->bytes_out[from] += z->size, w->bytes_in[i] += z->size;
    else w->num_broken++;
    end_upload(w, w->edges[z->on].opposite, z->life);
    if (!w->peers[i].is_there) return;
    if (has_come) {
        hear_model(w, i, z);
    } else {
        transfer_broke(w, i, z->on, z->id);
    }
    act(w, i);
}

static void hear(world *w, const event *z) {
    int32_t i = owner(w, z->on);
    if (!w->peers[i].is_there) {
        w->num_lost++;
        return;
    }
    w->bytes_in[i] += w->sizes[z->kind];
    if (z->kind == OFFER && w->replicas && w->replicas[z->on].offered_seq <= w->snapshots[z->snapshot].seq)
        w->replicas[z->on].offered_seq = w->snapshots[z->snapshot].seq, w->replicas[z->on].offered = w->snapshots[z->id].copy;
    if (z->kind == OFFER) hear_offer(w, i, z->on, z->snapshot);
    if (z->kind == SEEN && w->peers[i].published == z->snapshot) w->edges[z->on].offer_timer = INFINITY;
    if (z->kind == WANT) hear_want(w, i, z);
    if (z->kind == REFUSE || z->kind == BUSY) w->counts.requests_refused++, fetch_failed(w, i, z->on, z->id);
    act(w, i);
}

static void link_up(world *w, int32_t e) {
    int32_t i = owner(w, e);
    edge *f = w->edges + e;
    if (!w->peers[i].is_there) return;
    f->is_linked = 1, f->request_counts = 0;
    if (f->is_neighbour) count_links(w, i), offer_anew(w, w->peers + i, e);
    act(w, i);
}

static void answer(world *w, int32_t e) {
    edge *a = w->edges + e, *b = w->edges + a->opposite;
    const peer *one = w->peers + b->neighbour, *other = w->peers + a->neighbour;
    a->dialed = b->dialed = 0;
    if (!one->is_there || !other->is_there || a->stands || a->banned_until > w->now) return;
    a->stands = b->stands = 1;
    a->breaks = b->breaks = 0;
    int32_t opposite = a->opposite;
    link_up(w, e);
    link_up(w, opposite);
}

static void link_down(world *w, int32_t e, int64_t number) {
    int32_t i = owner(w, e);
    edge *f = w->edges + e;
    if (f->breaks != number) return;
    f->breaks = 0;
    if (!w->peers[i].is_there) return;
    f->is_linked = f->request_counts = 0;
    f->offer_timer = INFINITY;
    replace(w, &f->outside_offer, NONE);
    if (f->is_neighbour) {
        count_links(w, i);
        leave_line(w->peers + i, f);
        if (f->state != CHECKING) f->state = IDLE, f->feed_timer = INFINITY, f->attempts = 0, replace(w, &f->current, NONE);
        grant_requests(w, i);
    }
    close_round_if_ready(w, i);
    act(w, i);
}

typedef struct {
    double at;
    int32_t set, edge, is_feed;
} timer;

static int by_time(const void *one, const void *other) {
    const timer *a = one, *b = other;
    return a->at != b->at ? (a->at > b->at) - (a->at < b->at) : a->set - b->set;
}

static void wake(world *w, int32_t i, double planned) {
    peer *p = w->peers + i;
    if (planned != p->armed_at || !p->is_there) return;
    p->armed_at = INFINITY;
    int32_t num = 0;
    timer due[2 * (w->first_edge[i + 1] - w->first_edge[i]) + 1];
    EACH_EDGE(e, i) {
        edge *f = w->edges + e;
        if (f->offer_timer <= w->now) due[num++] = (timer){f->offer_timer, f->offer_timer_set, e, 0}, f->offer_timer = INFINITY;
        if (f->feed_timer <= w->now) due[num++] = (timer){f->feed_timer, f->feed_timer_set, e, 1}, f->feed_timer = INFINITY;
    }
    qsort(due, num, sizeof *due, by_time);
    for (int32_t k = 0; k < num; k++) {
        if (!due[k].is_feed) offer(w, p, due[k].edge);
    }
    EACH_EDGE(e, i) {
        for (int32_t k = 0; k < num; k++) {
            if (!due[k].is_feed || due[k].edge != e) continue;
            if (w->edges[e].state == WANTED) w->counts.requests_timed_out++, fail(w, i, e);
            else line_up(w, p, e);
        }
    }
    if (num) grant_requests(w, i);
    close_round_if_ready(w, i);
    act(w, i);
}

static void happen(world *w, const event *z) {
    switch (z->kind) {
    case OFFER: case SEEN: case WANT: case REFUSE: case BUSY: hear(w, z); break;
    case MODEL: case BROKEN: end_transfer(w, z); break;
    case DIALED: answer(w, z->on); break;
    case LINK_GONE: link_down(w, z->on, z->id); break;
    case BEGIN: if (w->peers[z->on].life == z->life) begin_round(w, z->on); break;
    case TRAINED: if (w->peers[z->on].life == z->life) trained(w, z->on); break;
    case WAKE: wake(w, z->on, z->at); break;
    }
    release(w, z->snapshot);
    if (w->replicas && z->kind == OFFER) release(w, (int32_t)z->id);
}

/* What Python calls ------------------------------------------------------------------------------------------------------ */

void end_world(world *w) {
    for (int32_t i = 0; w->peers && i < w->num_peers; i++) free(w->peers[i].unchecked.all), free(w->peers[i].waiting.all);
    free(w->peers), free(w->edges), free(w->replicas), free(w->events), free(w->snapshots), free(w->holders);
    free(w->free_rows.all), free(w->free_snapshots.all), free(w->said.all);
}

static void begin_life(peer *p) {
    p->closes_at = p->armed_at = p->deadline = INFINITY;
    p->published = NONE, p->num_needed = 1;
    p->num_published = p->num_neighbours = p->num_linked = p->num_fresh = p->num_wanted = p->num_queued = 0;
    p->num_lined_up = p->num_timers_set = p->num_uploads = 0;
}

static void forget(edge *f) {
    f->newest = f->current = f->admitted = f->outside_offer = NONE;
    f->feed_timer = f->offer_timer = INFINITY;
    f->heard_seq = f->taken_seq = -1;
    f->first_id = f->last_id = f->attempts = f->offer_attempts = 0;
    f->state = f->is_neighbour = f->is_linked = f->request_counts = f->num_uploads = 0;
}

/* Peer i begins with the model in row i. Returns whether there is memory for it; `end_world` frees it. */
int32_t begin_world(world *w) {
    int32_t n = w->num_peers, num_edges = w->first_edge[n];
    w->random = w->randoms[n];
    w->peers = calloc(n, sizeof *w->peers);
    w->edges = calloc(num_edges + 1, sizeof *w->edges);
    w->room_events = 16 * n;
    w->events = malloc(sizeof *w->events * w->room_events);
    if (w->difference_bytes) w->replicas = calloc(num_edges + 1, sizeof *w->replicas);
    if (!w->peers || !w->edges || !w->events || (w->difference_bytes && !w->replicas)) return 0;
    use_large_pages(w->peers, sizeof *w->peers * n);
    use_large_pages(w->edges, sizeof *w->edges * num_edges);
    use_large_pages(w->events, sizeof *w->events * w->room_events);
    for (int32_t i = 0; i < n; i++) {
        begin_life(w->peers + i);
        w->peers[i].public = w->peers[i].sent = INITIAL;
        w->peers[i].random = w->randoms[i], w->peers[i].trained_round = NONE, w->rows[i] = take_row(w);
    }
    for (int32_t e = 0; e < num_edges; e++) {
        forget(w->edges + e);
        w->edges[e].neighbour = w->neighbours[e], w->edges[e].opposite = w->opposite[e];
    }
    return !w->failed;
}

/* A peer has other neighbours, those in `is_wanted`. */
void take_neighbours(world *w, int32_t i) {
    peer *p = w->peers + i;
    int is_other = 0, had[w->first_edge[i + 1] - w->first_edge[i] + 1];
    EACH_EDGE(e, i) is_other |= (had[e - w->first_edge[i]] = w->edges[e].is_neighbour) != w->is_wanted[e];
    if (is_other) {
        EACH_EDGE(e, i) if (w->edges[e].is_neighbour && !w->is_wanted[e]) close_feed(w, i, e), w->edges[e].offer_timer = INFINITY;
        p->num_neighbours = 0;
        EACH_EDGE(e, i) {
            if (!w->is_wanted[e]) continue;
            p->num_neighbours++;
            if (!w->edges[e].is_neighbour) open_feed(w, p, e);
        }
        grant_requests(w, i);
        count_links(w, i);
        EACH_EDGE(e, i) {
            if (!w->is_wanted[e] || had[e - w->first_edge[i]]) continue;
            w->edges[e].request_counts = w->edges[e].offer_attempts = 0;
            if (w->edges[e].is_linked) offer_anew(w, p, e);
        }
    }
    close_round_if_ready(w, i);
    EACH_EDGE(e, i) if (w->is_wanted[e]) dial(w, e, 0.0);
    act(w, i);
    EACH_EDGE(e, i) {
        replica *r = w->replicas ? w->replicas + e : NULL;
        if (r && r->has_held && !w->edges[e].is_neighbour) r->has_held = r->failures = 0;
    }
}

void come(world *w, int32_t i) {
    peer *p = w->peers + i;
    p->life++;
    p->is_there = 1;
    p->phase = is_over(w, w->exchanges[i]) ? DONE : TRAINING;
    if (p->seq < p->life * SEQ_PER_LIFE) p->seq = p->life * SEQ_PER_LIFE;
    take_neighbours(w, i);
}

void begin_peer(world *w, int32_t i) { begin_round(w, i); }

/* The core is gone, and what it had received; `go_offline` comes after it. */
void stop_peer(world *w, int32_t i) {
    peer *p = w->peers + i;
    p->life++;
    p->is_there = p->is_training = 0;
    release(w, p->published);
    EACH_EDGE(e, i) {
        edge *f = w->edges + e;
        release(w, f->newest), release(w, f->current), release(w, f->admitted), release(w, f->outside_offer);
        forget(f);
        if (w->replicas) w->replicas[e] = (replica){0};
    }
    for (int32_t k = 0; k < p->unchecked.num; k++) release(w, p->unchecked.all[k].snapshot);
    p->unchecked.num = 0;
    begin_life(p);
    int32_t num = p->waiting.num;
    p->waiting.num = 0;
    for (int32_t k = 0; k < num; k++) { /* who waits for an upload hears that there will be none */
        message one = p->waiting.all[k];
        int32_t e = w->edges[one.edge].opposite, other = owner(w, e);
        release(w, one.snapshot);
        if (!w->peers[other].is_there) continue;
        transfer_broke(w, other, e, one.id);
        act(w, other);
    }
}

void go_offline(world *w, int32_t i, int32_t says_goodbye) {
    EACH_EDGE(e, i) {
        edge *f = w->edges + e;
        if (f->stands) {
            f->stands = w->edges[f->opposite].stands = 0;
            break_link(w, f->opposite, says_goodbye ? w->latency_s[e] : w->silence_s);
        }
    }
    EACH_EDGE(e, i) w->edges[e].breaks = 0;
}

void dial_all(world *w, int32_t i) { /* within `REDIAL_S`, one after the other */
    EACH_EDGE(e, i) if (w->edges[e].is_neighbour) dial(w, e, REDIAL_S * drawn(&w->peers[i].random));
}

void ban(world *w, int32_t i, int32_t other, double until) {
    EACH_EDGE(e, i) {
        if (w->edges[e].neighbour != other) continue;
        w->edges[e].banned_until = w->edges[w->edges[e].opposite].banned_until = until;
        if (w->edges[e].stands) part(w, e, 0.0);
    }
}

/* Play what comes before `until`; return why it ended. */
int32_t play_events(world *w) {
    while (is_next(w)) {
        if (w->plan_size > w->plan_room) return PLAN_IS_FULL;
        event z = take_event(w);
        happen(w, &z);
    }
    return w->failed ? FAILED : PLAYED;
}

double late_by(const world *w, int32_t i, double now) {
    const peer *p = w->peers + i;
    if (p->is_there && p->phase == DONE) return 0;
    double due = fmax(p->trained_at + w->deadline_s / w->gossip_steps, p->began_at + w->interval_s);
    return now - (p->is_there && isfinite(p->closes_at) ? fmax(due, p->closes_at) : due);
}

int32_t is_done(const world *w, int32_t i) { return w->peers[i].is_there && w->peers[i].phase == DONE; }
