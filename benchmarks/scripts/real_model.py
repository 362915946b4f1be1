"""256 texts in 8 calls, embedded by all-MiniLM-L6-v2 as a global."""

from caching import cached, scaled
from sentence_transformers import SentenceTransformer

model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2", device="cpu")


@cached
def embed(texts):
    return model.encode(texts)


def complaints(day):
    text = "Order {} of day {} came late, and the box was damaged. Please send another one. "
    return [text.format(order, day) * 3 for order in range(scaled(32))]


print([f"{embed(complaints(day)).max():.3f}" for day in range(scaled(8))])
