"""The limits of one entry, which clients check before sending and nodes check on receipt."""

MAX_KEY_BYTES = 1024  # the user's key, in UTF-8
MAX_NAMESPACE_BYTES = 200
MAX_VALUE_BYTES = 8 * 2**20  # for one entry; clients store a larger value in parts
MAX_COST_S = 10**9  # the longest computing time that is recorded for a value: 30 years
# The TTL of the claim of a running computation. A result that takes longer is not stored.
CLAIM_S = 86_400.0
MAX_TTL_S = 10**15  # 30 million years
MAX_VARIANTS = (
    4  # how many results are kept for one call of a cached function, for different inputs
)
