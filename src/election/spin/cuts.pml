/* A Spin model of P4 with a majority while directions stay broken: R5, R6, R12 and R15 of ../PROTOCOL.md, for four
   nodes. It has only claims and votes; model.pml has the probes and the guard. tests/scripts/model runs it with these options:

     PROMISE=P4 CUTS=2    this model: up to 2 directions between nodes lose all messages, for ever
     FAULTS=2             at most 2 other faults
     WITHOUT=R15          the protocol without one rule, which has to break the promise

   Nodes claim in any order, so the result doesn't depend on the slots. A fault is a node that stops or restarts, a
   lost resignation or return of votes, or a claim that crosses another one or precedes the notice of a cut. */

mtype = { Backup, Claiming, Holding, Down };
mtype = { Nothing, R6_majority, R12_rank, R15 };
#define with(rule) (WITHOUT != rule)

#define GRANT_TIME 2
#define NO_NODE    4

typedef Node {                  /* The index of a node is its rank: node 3 is the best one. */
    mtype state = Backup;
    byte deaf_to;               /* a bit for each node whose messages don't arrive here */
    byte vote = NO_NODE;        /* the node to which this one has granted the VIP */
    byte promise                /* timer: that grant, or the wait of a new daemon (R14) */
}
Node node[4];
byte faults;
bool started, calm;
byte vacant_ticks;              /* since the faults have ended */

#define my             node[me]
#define count(test)    (test(0) + test(1) + test(2) + test(3))
#define any(test)      (test(0) || test(1) || test(2) || test(3))
#define runs(n)        (node[n].state != Down)
#define holds(n)       (node[n].state == Holding)
#define reaches(a, b)  (runs(a) && runs(b) && !(node[b].deaf_to & 1 << a))
#define exchange(a, b) (reaches(a, b) && reaches(b, a))
#define fault          !calm && faults < FAULTS -> faults++

/* R15 */
#define has_contact(n) (exchange(n, 0) + exchange(n, 1) + exchange(n, 2) + exchange(n, 3) > 2)
#define may_claim      (has_contact(me) || !with(R15))

/* R5: the node receives a holder, or a member that does. */
#define receives_holder(n) (holds(0) && reaches(0, n) || holds(1) && reaches(1, n) || \
                            holds(2) && reaches(2, n) || holds(3) && reaches(3, n))
#define reports_holder(n)  (reaches(n, me) && receives_holder(n))

/* R6 */
#define claims_at(a, b)  (node[a].state == Claiming && reaches(a, b))
#define foreign_claim(n) (n != me && claims_at(n, me))
#define better_claim(n)  (n > me && claims_at(n, me))

/* R12: a voter that receives a better claim gives this candidate no vote. */
#define has_vote(n)     (node[n].vote == me && reaches(n, me))
#define has_majority    (count(has_vote) > 2)
#define outranked(a, n) (a < 1 && claims_at(1, n) || a < 2 && claims_at(2, n) || a < 3 && claims_at(3, n))
#define may_grant(n, a) (reaches(a, n) && (holds(a) || node[a].state == Claiming && !(with(R12_rank) && outranked(a, n))))
#define renews(n)       (node[n].vote != NO_NODE && may_grant(n, node[n].vote))

/* The first request. The clock renews the promises. */
inline request_vote(n) {
    d_step { !node[n].promise && may_grant(n, me) ->
        printf("node %d votes for node %d\n", n, me); node[n].vote = me; node[n].promise = GRANT_TIME }
}

inline return_vote(n) {
    if :: node[n].vote == me && reaches(me, n) -> node[n].vote = NO_NODE; node[n].promise = 0 :: else fi
}

inline enter(next) { printf("node %d enters %e\n", me, next); my.state = next }

/* R11, R12: a resignation or a return ends the promises where it arrives. */
inline step_back() { enter(Backup); return_vote(0); return_vote(1); return_vote(2); return_vote(3) }

#define respects_claims (!has_majority || !with(R6_majority))
#define must_withdraw   (any(reports_holder) || !may_claim || respects_claims && any(better_claim))

active [4] proctype daemon() {
    byte me = _pid;
    started;
    do
    :: d_step { my.state == Backup && may_claim && !any(reports_holder) && !any(foreign_claim) -> enter(Claiming) }
    :: d_step { my.state == Claiming && must_withdraw -> step_back() }
    :: d_step { my.state == Claiming && !must_withdraw && has_majority &&
                !(respects_claims && any(foreign_claim)) -> enter(Holding) }
    :: d_step { holds(me) && !has_majority -> step_back() }
    :: request_vote(0)
    :: request_vote(1)
    :: request_vote(2)
    :: request_vote(3)
    :: d_step { my.state == Backup && fault; enter(Claiming) }
    :: d_step { (holds(me) || my.state == Claiming) && fault; enter(Backup) }
    :: d_step { runs(me) && fault; enter(Backup); my.vote = NO_NODE; my.promise = GRANT_TIME }
    :: d_step { runs(me) && fault; enter(Down); my.vote = NO_NODE; my.promise = 0 }
    od
}

active proctype clock() {
    byte i, from, to;
    atomic {
        /* A cut from a node to itself stands for no cut. */
        for (i : 1 .. CUTS) {
            select(from : 0 .. 3); select(to : 0 .. 3);
            printf("node %d doesn't reach node %d\n", from, to);
            node[to].deaf_to = node[to].deaf_to | (from != to) << from
        }
        i = 0; from = 0; to = 0; started = true
    }
    do
    /* `timeout` is true when no other step is possible. */
    :: atomic { calm && timeout; d_step {
         printf("tick\n");
         /* The time of P4: one grant time for old promises, and one for a split vote. */
         vacant_ticks = (calm && !any(holds) -> vacant_ticks + 1 : 0);
         assert(vacant_ticks <= 2 * GRANT_TIME);
         for (i : 0 .. 3) {
             node[i].promise = (renews(i) -> GRANT_TIME : (node[i].promise -> node[i].promise - 1 : 0));
             node[i].vote = (node[i].promise -> node[i].vote : NO_NODE)
         }
         i = 0 } }
    /* The other faults end, at any step. The cuts stay, and a node that is down stays down. */
    :: d_step { !calm && any(has_contact) -> calm = true }
    od
}

/* P4: from some time on, there is exactly one holder. */
ltl holder_emerges { [] (calm -> <> [] (count(holds) == 1)) }
