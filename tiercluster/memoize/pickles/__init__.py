"""Results that the safe codec cannot hold, as signed pickles.

result_codec   chooses between the two
pickling       pickles a result so that it comes back the same, or refuses it
credentials    finds secrets in it
"""
