/* A Spin model of ../PROTOCOL.md, for three nodes and one VIP. tests/scripts/model runs it with these options:

     PROMISE=P1    the promise to check, P1 to P4
     MAJORITY=1    quorum = "majority"
     PROBES=0      probe = "none"
     FAULTS=2      at most 2 faults; without this option, any number
     WITHOUT=R7    the protocol without one rule, which has to break the promise

   Each option of a `do` loop is one step, and Spin tries all orders of the steps. A timer is the number of
   ticks that are left. The clocks are exact and the fence is punctual, so all margins are 0.

   A message changes the receiver's variables when it is sent, and a daemon decides in one step. That is R1:
   a decision sees all messages. The daemon sends the result in a later step, which stands for any delay.

   A fault is a crash, a lost packet, a planned move, a withdrawal, a claim outside the node's slot, or a tick
   that doesn't wait for the other steps. With such ticks, daemons and guards pause between any two steps. */

mtype = { P1, P2, P3, P4 };
mtype = { Down, Backup, Claiming, Acquiring, Holding, Releasing };
mtype = { Nothing, A1_cleanup, R1, R3, R3_each_member, R4, R4_order, R6, R6_withdrawal, R7, R8_order,
          R8_refusal, R9, R11, R12, R12_terms, R13, R13_request, R14, R18 };
#define with(rule) (WITHOUT != rule)

#define CLAIM_TIME 2
#define HOLD       2
#define GRANT_TIME HOLD
#define STALE_TIME HOLD
#define NO_NODE    3

typedef Node {                          /* The index of a node is its rank: node 2 is the best one. */
    mtype state = Backup;
    bool unsent;                        /* the daemon has decided on an advertisement, and not sent it yet */
    bool probed;                        /* the last 3 probes had no reply (R4) */
    bool added;                         /* the guard has added the address */
    bool resigned = with(R12_terms);    /* the network has a resignation or a return for the latest term */
    bool is_new;                        /* only without R3_each_member: no claim since the start */
    byte unread;                        /* only without R1: a bit for each claim that waits in the socket */
    byte claim;                         /* timer: the node's own claim (R7) */
    byte order;                         /* timer: the order or renewal that the guard has not read yet */
    byte fence;                         /* timer: the kernel answers for the address */
    byte respects[3];                   /* timers: the other nodes' claims (R6), or their stale time (R18) */
    byte holders;                       /* a bit for each holder that the node receives (R5, R9) */
    byte age;                           /* of the hold when the faults end, in units of 250 ms (R9) */
    byte vote = NO_NODE;                /* the node to which this one has granted the VIP (R12) */
    byte promise;                       /* timer: that grant */
    byte grants[3]                      /* timers: the grants that this node has received (R13) */
}
Node node[3];
byte successor = NO_NODE;               /* named by a resignation since the last tick (R2) */
byte faults;
byte calm;                              /* 0 while faults happen, then 1, and 2 from the next tick on */

#define my          node[me]
#define in(s)       (my.state == s && !my.unsent)
#define min(a, b)   ((a) < (b) -> (a) : (b))
#define max(a, b)   ((a) > (b) -> (a) : (b))
#define count(test) (test(0) + test(1) + test(2))
#define answers(n)  (node[n].fence > 0)
#define holds(n)    (node[n].state == Holding)
#define runs(n)     (node[n].state != Down)
#define fault       !calm && (!FAULTS || faults < FAULTS) -> faults = faults + (FAULTS > 0)

/* P1 loses all advertisements and probes. That is the worst case: one that arrives only forbids steps.
   For the same reason, the proof of P2 ignores R5. P2 may lose all but claims and probes, and nothing if
   there are no probes. P3 and P4 may lose anything. */
#define ONLY_VOTES     (PROMISE == P1)
#define IGNORES_R5     (PROMISE == P2 && WITHOUT == Nothing)
#define may_lose(what) (PROMISE != P2 || PROBES && what != Claiming)

/* R6, R18: the ticks for which an advertisement keeps its receiver from acquiring. */
#define respect(what) \
    (!PROBES && with(R18) -> (what != Backup) * STALE_TIME : (what == Claiming && with(R6)) * CLAIM_TIME)
#define waits(n)      (node[n].respects[0] || node[n].respects[1] || node[n].respects[2])
#define outranked     (left > me && my.respects[left] || right > me && my.respects[right])

/* R5, R6. In P1 node 0 only votes: a violation needs two holders, and a third candidate only takes votes. */
#define may_claim(n) (node[n].state == Backup && !node[n].unsent && !node[n].holders && !waits(n) && (n || !ONLY_VOTES))

/* R2: the successor is first. Without one, the claim of a better node arrives before this node's slot. */
#define is_ahead(n) (n > me && (may_claim(n) || node[n].state == Claiming && node[n].unsent))
#define has_slot    (successor == me || successor == NO_NODE && count(is_ahead) == 0)

/* R13: the ticks until fewer than two grants are left. */
#define median(a, b, c) max(min(a, b), min(max(a, b), c))
#define granted         (MAJORITY -> median(my.grants[0], my.grants[1], my.grants[2]) : HOLD)
#define limit(ticks)    (with(R13) -> min(ticks, granted) : ticks)

/* R6: a node with the majority's votes waits for no other claim. */
#define respects_claims (!MAJORITY || !granted)

/* R9, without a majority. Node 2 doesn't preempt, or only wins a tie. Each node misjudges the other's age by
   one unit, in favour of staying. */
#define is_older(a, b, units) (node[a].age >= node[b].age + units)
#define yields_to(n) (my.holders & 1 << n && \
    (me == 2 -> is_older(n, me, 2 + 1) : n > me && !(n == 2 && is_older(me, n, 4 - 1))))

inline send(to, what) {
    if
    :: d_step { runs(to) ->
         node[to].respects[me] = respect(what);
         /* R6: if claims cross, the last probes are sent again. */
         node[to].probed = node[to].probed && !(respect(what) && node[to].state == Claiming);
         node[to].holders = node[to].holders & ~(1 << me) | (what == Holding && !IGNORES_R5) << me;
         if :: node[to].is_new && what == Holding -> node[to].respects[3 - me - to] = 0 :: else fi;
         node[to].is_new = node[to].is_new && what != Claiming }
    :: runs(to) && what == Claiming && !with(R1) -> node[to].unread = node[to].unread | 1 << me
    :: runs(to) && may_lose(what) && fault; node[to].holders = node[to].holders & ~(1 << me)
    :: !runs(to)
    fi
}

inline broadcast(what) {
    if :: ONLY_VOTES :: else -> printf("node %d advertises %e\n", me, what); send(left, what); send(right, what) fi
}

inline advertise() { my.unsent = !ONLY_VOTES }
inline enter(next) { printf("node %d enters %e\n", me, next); my.state = next }
inline become(next) { enter(next); my.claim = 0; my.probed = false; my.age = 0 }
inline drop_grants() { my.grants[0] = 0; my.grants[1] = 0; my.grants[2] = 0 }
inline release() { become(Releasing); drop_grants() }
inline read_late(n) { my.unread = my.unread & ~(1 << n); my.respects[n] = CLAIM_TIME; my.probed = false }

/* R4: only probes that follow the claim count. */
inline send_claim() { enter(Claiming); my.claim = CLAIM_TIME; my.probed = my.probed && !with(R4_order); advertise() }

/* R12: each attempt has a new term, so an earlier resignation or return ends none of its grants. */
inline begin_attempt() { send_claim(); my.resigned = !MAJORITY || my.resigned && !with(R12_terms) }

/* R11, R12: resigns, or withdraws the claim and returns the grants. */
inline step_back() { become(Backup); drop_grants(); my.resigned = true; advertise() }

/* R12. A grant can be lost or late. A late one has fewer ticks left, because it counts from its request. */
#define may_grant(n) (runs(n) && (!node[n].promise || node[n].vote == me || !with(R12) && node[n].vote != NO_NODE))
#define needs_votes  (MAJORITY && (in(Claiming) || in(Acquiring) || in(Holding)) && !(calm && my.resigned))
inline request_vote(n) {
    atomic { needs_votes && my.grants[n] < GRANT_TIME && may_grant(n) ->
        printf("node %d votes for node %d\n", n, me); node[n].vote = me; node[n].promise = GRANT_TIME;
        if :: my.grants[n] = GRANT_TIME :: n != me && fault; if :: my.grants[n]++ :: skip fi fi }
}

active [3] proctype daemon() {
    byte me = _pid % 3, left = (_pid + 1) % 3, right = (_pid + 2) % 3;
    do
    :: atomic { my.unsent -> my.unsent = false; broadcast(my.state) }
    /* A backup's periodic advertisement can end a wait early, so P2 has to survive it, and an answer to a
       query (R26). No promise may need one, because a quiet backup omits it (R25). */
    :: atomic { in(Backup) && PROMISE == P2 -> broadcast(Backup) }
    /* R2 */
    :: d_step { may_claim(me) && has_slot -> begin_attempt() }
    :: d_step { may_claim(me) && !has_slot && fault; begin_attempt() }
    /* R7 */
    :: d_step { in(Claiming) && my.claim <= CLAIM_TIME / 2 -> send_claim() }
    /* R5, R6. Or the node isn't eligible any more. */
    :: d_step { in(Claiming) && (my.holders || outranked && respects_claims && with(R6_withdrawal)) -> step_back() }
    :: d_step { in(Claiming) && fault; step_back() }
    /* R4: the order. It ends with the claim (R7) and with the grants (R13). */
    :: d_step { in(Claiming) && (my.probed || ONLY_VOTES) && my.claim && granted && !my.holders ->
         my.order = limit((with(R7) -> my.claim : CLAIM_TIME)); become(Acquiring); my.claim = my.order }
    :: d_step { in(Acquiring) && !my.claim -> my.added = false; step_back() }
    :: d_step { in(Acquiring) && my.added -> become(Holding); advertise() }
    /* R8, R13: a renewal. */
    :: d_step { in(Holding) && my.fence && limit(HOLD) > max(my.order, my.fence) -> my.order = limit(HOLD); advertise() }
    /* R8: the hold has expired. R9: a conflict. R10: a planned move. */
    :: d_step { in(Holding) && (!my.fence || with(R9) && (yields_to(left) || yields_to(right))) -> release() }
    :: d_step { in(Holding) && fault; release() }
    /* R11. Only P4 names a successor: the other searches already let any node claim first.
       The successor can be down, because it can crash after its answer (R26). */
    :: atomic { in(Releasing) && (!my.added || !with(R11)) -> my.order = 0; step_back();
         if :: PROMISE == P4 -> successor = left :: PROMISE == P4 -> successor = right :: skip fi }
    :: request_vote(0)
    :: request_vote(1)
    :: request_vote(2)
    /* R12: a resignation or a return arrives, after any time and any number of times. */
    :: d_step { my.vote != NO_NODE && node[my.vote].resigned -> my.vote = NO_NODE; my.promise = 0 }
    /* A1: a crash. The guard can end too, because no step of it has to happen before the restart. */
    :: d_step { runs(me) && fault;
         become(Down); drop_grants(); my.order = (my.unsent -> 0 : my.order); my.unsent = false; my.unread = 0;
         my.vote = NO_NODE; my.promise = 0; my.respects[left] = 0; my.respects[right] = 0; my.holders = 0 }
    /* A1: a restart. The old guard has ended, and the new one first removes a stale address.
       R3: the daemon acts as if each member had just claimed. R14: it has voted for an unknown node. */
    :: d_step { in(Down) && !calm ->
         become(Backup); my.order = 0; my.added = false; my.fence = (with(A1_cleanup) -> 0 : my.fence);
         my.respects[left] = (with(R3) && !ONLY_VOTES -> respect(Claiming) : 0); my.respects[right] = my.respects[left];
         my.promise = (MAJORITY && with(R14) -> GRANT_TIME : 0); my.is_new = !with(R3_each_member) }
    /* Only a missing rule allows these: a claim is read late, or a repeated grant counts from its arrival. */
    :: d_step { !with(R1) && my.unread & 1 << left -> read_late(left) }
    :: d_step { !with(R1) && my.unread & 1 << right -> read_late(right) }
    :: d_step { !with(R13_request) && my.grants[left] -> my.grants[left] = GRANT_TIME }
    od
}

#define may_probe  (!ONLY_VOTES && !my.probed && !(waits(me) && respects_claims) && \
                    (in(Claiming) && granted || in(Backup) && !with(R4_order)))
#define gets_reply (PROBES && with(R4) && count(answers) > 0)

inline open_fence() {
    printf("node %d answers for %d ticks\n", me, my.order); my.added = true; my.fence = my.order; my.order = 0;
    assert(count(answers) == 1 || PROMISE == P3 || PROMISE == P4)       /* P1, P2 */
}

inline remove_address() {
    printf("node %d removes the address\n", me); my.added = false; my.fence = 0;
    my.order = (holds(me) && !with(R8_refusal) -> my.order : 0)
}

active [3] proctype guard() {
    byte me = _pid % 3, left = (_pid + 1) % 3, right = (_pid + 2) % 3;
    do
    /* R4, R6: the last 3 probes, as one step. */
    :: d_step { may_probe && !gets_reply -> my.probed = true }
    :: d_step { may_probe && gets_reply && may_lose(Claiming) && fault; my.probed = true }
    /* R7: the first hold ends with the order. */
    :: d_step { my.order && !my.added -> open_fence() }
    /* R8: a renewal follows its advertisement, and never opens a fence that has closed. */
    :: d_step { my.order && my.added && (!my.unsent || !with(R8_order)) && (my.fence || !with(R8_refusal)) -> open_fence() }
    /* R11: the daemon releases the VIP. Or it has died or let the hold expire, and the guard resigns. */
    :: d_step { my.added && my.state == Releasing -> remove_address() }
    :: atomic { my.added && (!my.fence || my.state == Down) -> remove_address(); my.resigned = true; broadcast(Backup) }
    /* A1: only the guard crashes and is replaced. The order is lost, and the address stays. */
    :: d_step { my.order && fault; my.order = 0 }
    od
}

inline count_down(timer) { timer = (timer -> timer - 1 : 0) }
inline choose_age(n) { if :: holds(n) -> node[n].age = 2 :: holds(n) -> node[n].age = 3 :: skip fi }

active proctype clock() {
    byte i, k;
    do
    /* `timeout` is true when no other step is possible. After a pause, each holder looks silent. */
    :: atomic { if :: timeout :: fault fi; d_step {
         assert(calm < 2 || count(answers) <= 1 || PROMISE != P3);   /* P3: a tick stands for an interval */
         printf("tick\n"); calm = (calm -> 2 : 0); successor = NO_NODE;
         for (i : 0 .. 2) {
             count_down(node[i].claim); count_down(node[i].order); count_down(node[i].fence); count_down(node[i].promise);
             for (k : 0 .. 2) { count_down(node[i].respects[k]); count_down(node[i].grants[k]) }
             node[i].vote = (node[i].promise -> node[i].vote : NO_NODE);
             node[i].holders = (calm -> node[i].holders & (holds(0) | holds(1) << 1 | holds(2) << 2) : 0)
         }
         i = 0; k = 0 } }
    /* The faults end, at any step. A node that is down stays down. */
    :: atomic { PROMISE == P3 && !calm && count(answers) > 1 -> calm = 1; choose_age(0); choose_age(1); choose_age(2) }
    :: d_step { PROMISE == P4 && !calm && count(runs) > MAJORITY -> calm = 1 }
    od
}

/* P4: from some time after the faults on, there is exactly one holder, and exactly one node answers. */
ltl holder_emerges { [] (calm -> <> [] (count(holds) == 1 && count(answers) == 1)) }
