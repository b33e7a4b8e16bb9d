"""A link with max-min fair rates, in exact fractions and without any shortcut."""

from fractions import Fraction


def exact_ends(capacity, flows):
    """Return when flows of (start, size, cap) end."""
    left = {number: Fraction(size) for number, (_, size, _) in enumerate(flows)}
    now, ends = Fraction(0), {}
    while left:
        active = sorted((number for number in left if flows[number][0] <= now), key=lambda number: flows[number][2])
        free, rates = Fraction(capacity), {}
        for position, number in enumerate(active):
            rates[number] = min(Fraction(flows[number][2]), free / (len(active) - position))
            free -= rates[number]
        step = min(left[each] / rates[each] if each in rates else flows[each][0] - now for each in left)
        now += step
        for number in active:
            left[number] -= rates[number] * step
            if not left[number]:
                ends[number] = now
                del left[number]
    return [ends[number] for number in range(len(flows))]
