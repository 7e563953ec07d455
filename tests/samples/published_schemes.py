"""Published schemes with compressed messages, written from their authors' code."""


def choco_sgd(w, gamma=0.2, share=0.1, method="top-k"):
    """CHOCO-SGD, after epfml/ChocoSGD, convex_code/logistic.py.

    It keeps one weighted sum of the public copies, which start at zero instead of the parameters.
    """
    public = mixed = 0
    for _ in w.rounds():
        yield w.step()
        w.params += gamma * (mixed - public)
        sent = w.compress(w.params - public, method, share=share)
        mixed += yield w.neighbor_average(sent)
        public += sent


def motef(w, gamma=0.2, weight=0.9, share=0.1, method="top-k"):
    """MoTEF, after mlolab/MoTEF, MoTEF.py.

    The tracker starts at zero instead of at a full gradient, and both messages leave in one batch.
    """
    momentum = tracker = 0
    public_params = mixed_params = public_tracker = mixed_tracker = 0
    for _ in w.rounds():
        w.params += gamma * (mixed_params - public_params) - w.lr * tracker
        gradient = yield w.gradient()
        change = weight * (gradient - momentum)
        momentum += change
        tracker += gamma * (mixed_tracker - public_tracker) + change
        sent_params = w.compress(w.params - public_params, method, share=share)
        sent_tracker = w.compress(tracker - public_tracker, method, share=share)
        means = yield [w.neighbor_average(sent_params), w.neighbor_average(sent_tracker)]
        public_params += sent_params
        public_tracker += sent_tracker
        mixed_params += means[0]
        mixed_tracker += means[1]


def distributed_lion(w, beta1=0.9, beta2=0.99):
    """Distributed Lion, after kyleliang919/distributed-lion-pytorch, distributed_lion.py.

    This is its majority vote, without weight decay. It divides out the scale of the `sign` codec.
    """
    momentum = 0
    for _ in w.rounds():
        gradient = yield w.gradient()
        vote = w.compress((beta1 - 1) * gradient - beta1 * momentum, "sign")
        vote = w.compress(vote / abs(vote), "sign")
        tally = yield w.all_reduce(vote)
        tally += 0.5 / w.size  # Breaks ties as the authors' code does.
        w.params += w.lr * tally / abs(tally)
        momentum = beta2 * momentum + (1 - beta2) * gradient
