/* A Spin model of P1 while the list of voters changes: R19 to R21 of ../../PROTOCOL.md. It has only the votes;
   ../model.pml shows that a node answers no longer than its grants last. tests/scripts/model runs it with these options:

     PROMISE=P1 CHANGES=3    this model, with at most 3 reloads within one grant time
     WITHOUT=R20             the protocol without one rule, which has to break the promise

   Four nodes reload in any order, and any number of times, to each of the lists below that R21 allows.
   A grant time is one tick. A lost message and a restart (R14) need no steps: both only keep a node from voting.

     list 0: nodes 0 1 2      list 1: nodes 0 1 2 3      list 2: nodes 0 1 3      list 3: nodes 1 3

   Nodes 2 and 3 are the candidates: the changes replace the one by the other. */

mtype = { Nothing, R19, R20, R20_recent, R21_one_node, R21_majority };
#define with(rule) (WITHOUT != rule)

#define LISTS   4
#define NO_NODE 4

typedef Node {
    byte list;                          /* the number of the node's list */
    byte recent;                        /* a bit for each list that it has left in this tick (R20) */
    byte vote = NO_NODE;                /* the node to which it has granted the VIP (R12) */
    byte named;                         /* a bit for each list in its last grant (R20) */
    bool answers                        /* until the grants end (R13) */
}
Node node[4];
byte reloads;                           /* in this tick */

#define my           node[me]
#define nodes_of(l)  (l == 0 -> 7 : (l == 1 -> 15 : (l == 2 -> 11 : 10)))
#define size(set)    (((set) & 1) + ((set) >> 1 & 1) + ((set) >> 2 & 1) + ((set) >> 3 & 1))
#define set_of(test) (test(0) | test(1) << 1 | test(2) << 2 | test(3) << 3)
#define is_majority(set, l) (2 * size((set) & nodes_of(l)) > size(nodes_of(l)))
#define is_near(a, b)       (size(nodes_of(a) ^ nodes_of(b)) <= 1)

/* R12, R19. A repeated grant replaces the earlier one. */
inline vote_for(candidate) {
    d_step { (my.vote == NO_NODE || my.vote == candidate) && is_near(my.list, node[candidate].list) ->
        printf("node %d votes for node %d\n", me, candidate);
        my.vote = candidate; my.named = 1 << my.list | (with(R20_recent) -> my.recent : 0) }
}

/* R21. */
#define has_list(n) (node[n].list == my.list || node[n].list == next)
inline reload() {
    if
    :: reloads < CHANGES && (is_near(my.list, next) || !with(R21_one_node)) &&
       (is_majority(set_of(has_list), my.list) || !with(R21_majority)) ->
         printf("node %d reloads with list %d\n", me, next);
         reloads++; my.recent = my.recent | 1 << my.list; my.list = next
    :: else
    fi;
    next = 0
}

/* R19, R20. Without R19 each vote counts, whichever node it is from. */
#define grants(n) (node[n].vote == me)
#define agrees(l) (is_majority(set_of(grants), l) << l)
#define counts(n) (grants(n) && (!(node[n].named & ~agreeing) || !with(R20)))
inline order() {
    agreeing = agrees(0) | agrees(1) | agrees(2) | agrees(3);
    if
    :: with(R19) && nodes_of(my.list) >> me & 1 && is_majority(set_of(counts), my.list) ||
       !with(R19) && 2 * size(set_of(grants)) > size(nodes_of(my.list)) ->
         printf("node %d answers\n", me); my.answers = true;
         assert(!node[2].answers || !node[3].answers)                /* P1 */
    :: else
    fi;
    agreeing = 0
}

active [4] proctype daemon() {
    byte me = _pid, next, agreeing;
    do
    :: vote_for(2)
    :: vote_for(3)
    :: d_step { me >= 2 -> order() }
    :: d_step { next = (my.list + 1) % LISTS; reload() }
    :: d_step { next = (my.list + 2) % LISTS; reload() }
    :: d_step { next = (my.list + 3) % LISTS; reload() }
    od
}

active proctype clock() {
    byte i;
    do
    :: d_step { printf("tick\n");
         for (i : 0 .. 3) {
             node[i].recent = 0; node[i].vote = NO_NODE; node[i].named = 0; node[i].answers = false
         }
         i = 0; reloads = 0 }
    od
}
