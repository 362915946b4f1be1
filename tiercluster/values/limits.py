"""The limits of one entry, which clients check before sending and nodes check on receipt."""

MAX_KEY_BYTES = 1024  # the user's key, in UTF-8
MAX_NAMESPACE_BYTES = 200
MAX_VALUE_BYTES = 8 * 2**20  # of one entry; clients store a larger value in parts
MAX_COST_S = 10**9  # the time that a value took to compute: 30 years
CLAIM_S = 86_400.0  # the TTL of a claim; a result that takes longer to compute is not stored
MAX_TTL_S = 10**15  # 30 million years
MAX_VARIANTS = 4  # results that are kept for one call of a cached function
