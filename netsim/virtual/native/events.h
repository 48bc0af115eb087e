/* Events, chance and growing lists, for `exchange.c`. It defines `world`, `event` and `numbers` first. */

enum { NONE = -1 };
enum { PLAYED, PLAN_IS_FULL, FAILED };

/* Return a list of `num` with room for one more, or the old one where there is no memory. */
static void *with_room(world *w, void *list, size_t size, int32_t num, int32_t *room) {
    if (num < *room) return list;
    int32_t wanted = *room * 2 + 16;
    void *more = realloc(list, size * wanted);
    if (!more) {
        w->failed = 1; /* looked at after each event; until then the last place is written again */
        return list;
    }
    *room = wanted;
    return more;
}

static int has_place(const world *w, const void *list) { return !w->failed && list; }

static void append(world *w, numbers *list, int32_t number) {
    list->all = with_room(w, list->all, sizeof number, list->num, &list->room);
    if (has_place(w, list->all)) list->all[list->num++] = number;
}

/* Events --------------------------------------------------------------------------------------------------------------- */

static int is_before(const event *a, const event *b) { return a->at < b->at || (a->at == b->at && a->planned < b->planned); }

static void plan_event(world *w, event one) {
    w->events = with_room(w, w->events, sizeof one, w->num_events, &w->room_events);
    if (!has_place(w, w->events)) return;
    if (!(one.at > w->now)) one.at = w->now;
    one.planned = ++w->planned;
    int32_t place = w->num_events++;
    for (int32_t above; place && is_before(&one, w->events + (above = (place - 1) / 4)); place = above)
        w->events[place] = w->events[above];
    w->events[place] = one;
}

/* Whether the first event is before the next one of Python's queue. */
static int is_next(const world *w) {
    const event *first = w->events;
    if (!w->num_events || w->failed) return 0;
    return first->at < w->until || (first->at == w->until && first->planned <= w->until_planned);
}

static event take_event(world *w) {
    event first = w->events[0], last = w->events[--w->num_events];
    int32_t place = 0, num = w->num_events;
    for (int32_t best; (best = 4 * place + 1) < num; place = best) {
        int32_t end = best + 4 < num ? best + 4 : num;
        for (int32_t other = best + 1; other < end; other++)
            if (is_before(w->events + other, w->events + best)) best = other;
        if (!is_before(w->events + best, &last)) break;
        w->events[place] = w->events[best];
    }
    w->events[place] = last;
    w->now = first.at;
    w->num_played++;
    return first;
}

/* Chance: `netsim/virtual/event_queue.py`, `peer/core/timers.py` ------------------------------------------------------- */

static double drawn(uint64_t *random) {
    uint64_t state = *random += 0x9E3779B97F4A7C15u;
    state = (state ^ state >> 30) * 0xBF58476D1CE4E5B9u;
    state = (state ^ state >> 27) * 0x94D049BB133111EBu;
    return ((double)((state ^ state >> 31) >> 12) + 0.5) * 0x1p-52;
}

static double pause_s(double base_s, double most_s, int32_t attempt, uint64_t *random) {
    double half = base_s * ldexp(1.0, attempt < 62 ? attempt : 62) / 2;
    if (half > most_s / 2) half = most_s / 2;
    return half + half * drawn(random);
}
