"""Built-in schemes written as functions, to which tests hold the built-in implementations."""


def d_psgd(w):
    for _ in w.rounds():
        yield w.step()
        w.params = yield w.neighbor_average(w.params)


def sgp(w):
    """Stochastic gradient push. Every worker works out the push-sum weights of all."""
    weights = [1.0] * w.size
    for t in w.rounds():
        peers = [out[t % len(out)] for out in w.graph]
        x = w.params
        w.params = z = x / weights[w.rank]
        yield w.step()
        senders = {rank: 0.5 for rank, peer in enumerate(peers) if peer == w.rank}
        x += w.params - z
        w.params = yield w.neighbor_average(x, senders, [peers[w.rank]], self_weight=0.5)
        halves = [weight / 2 for weight in weights]
        weights = halves.copy()
        for peer, half in zip(peers, halves, strict=True):
            weights[peer] += half


def local_sgd(w, period=1):
    for _ in w.rounds():
        yield w.step(period)
        w.params = yield w.all_reduce(w.params)


def diloco(w, period=1, lr=0.7, beta=0.9):
    outer, momentum = w.params, 0
    for _ in w.rounds():
        yield w.step(period)
        delta = yield w.all_reduce(outer - w.params)
        momentum = beta * momentum + delta
        w.params = outer = outer - lr * (delta + beta * momentum)
        del delta


def gradient_tracking(w):
    """DIGing with a step before the average, which needs `gradient` and `lr`."""
    tracker = last = yield w.gradient()
    for _ in w.rounds():
        w.params, tracker = yield [
            w.neighbor_average(w.params - w.lr * tracker),
            w.neighbor_average(tracker),
        ]
        gradient = yield w.gradient()
        tracker, last = tracker + gradient - last, gradient


def compressed_diloco(w, period=1, method="int8", share=0.1, *, lr=0.7, beta=0.9):
    outer, momentum = w.params, 0
    for _ in w.rounds():
        yield w.step(period)
        delta = yield w.all_reduce(w.compress(outer - w.params, method, share))
        momentum = beta * momentum + delta
        w.params = outer = outer - lr * (delta + beta * momentum)
        del delta


def streaming_diloco(w, period=4, slices=4, lr=0.7, beta=0.9):
    outer, momentum = w.params.split(slices), [0] * slices
    for t in w.rounds():
        yield w.step(period // slices)
        i, parts = t % slices, w.params.split(slices)
        delta = yield w.all_reduce(outer[i] - parts[i])
        momentum[i] = beta * momentum[i] + delta
        parts[i] = outer[i] = outer[i] - lr * (delta + beta * momentum[i])
        w.params = w.concat(parts)
        del delta, parts


def compressed_sgd(w, method="top-k", share=0.01, feedback=True):
    """Plain SGD with an all-reduce of compressed gradients."""
    error = 0
    for _ in w.rounds():
        error += yield w.gradient()
        sent = w.compress(error, method, share)
        error = error - sent if feedback else 0
        w.params -= w.lr * (yield w.all_reduce(sent))


def relayed_slices(w, method="top-k", share=0.1):
    """Send the update of a slice two hops along a ring. Each worker picks another slice."""
    before, after = (w.rank - 1) % w.size, (w.rank + 1) % w.size
    for t in w.rounds():
        start = w.params
        yield w.step()
        message = w.compress((w.params - start).split(3)[(t + w.rank) % 3], method, share)
        parts = w.params.split(3)
        for hops in (1, 2):
            w.send(message, after)
            message = yield w.recv(before)
            parts[(t + (w.rank - hops) % w.size) % 3] += message
        w.params = w.concat(parts)


def compressed_gossip(w, method="sign", share=0.1):
    """Average the neighbors' compressed updates."""
    for _ in w.rounds():
        start = w.params
        yield w.step()
        w.params = start + (yield w.neighbor_average(w.compress(w.params - start, method, share)))
