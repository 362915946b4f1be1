"""Results that the safe codec cannot hold, as signed pickles.

result_codec   chooses between the two
pickling       pickles a result so that it comes back the same, or refuses it
sentinels      finds the objects in it that must be pickled by the name of a global
credentials    finds secrets in it
"""
