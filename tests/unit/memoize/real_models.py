"""Real objects of the libraries that keep bookkeeping, with their usual uses and real changes.

Run as a program, this prints the keys of all kinds as JSON.
"""

import json
from typing import NamedTuple

from tiercluster.memoize.hashing.fingerprints import Hasher
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.reach.variable_hasher import VariableHasher


class Kind(NamedTuple):
    """Code that makes ``model``, code that uses it, and statements that each change its results."""

    make: str
    use: str
    changes: list[str]


HUB = """
import numpy, torch, transformers as t
MINI = "sentence-transformers/all-MiniLM-L6-v2"
RERANKER = "cross-encoder/ms-marco-MiniLM-L6-v2"
TOKENS = torch.tensor([[2, 3]])
SMALL = dict(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2)
torch.manual_seed(0)
"""
SENTENCES = HUB + "import sentence_transformers as s\n"
ROWS = """
import numpy
X = numpy.random.default_rng(0).random((200, 4), dtype="float32")
y = X[:, 0] > 0.5
"""
SPACY = "import spacy; spacy.util.fix_random_seed(0); model = spacy.blank('en')\n"
WEIGHT = "next(model.parameters()).data[-1].add_(1)"
REFIT = "model.fit(X, ~y)"
GENERATE = "model.generate(TOKENS, max_new_tokens=2)"

KINDS = {
    "sentence transformer": Kind(
        SENTENCES + "model = s.SentenceTransformer(MINI)",
        "model.similarity(model.encode('tea', prompt='a'), model.encode_query(['milk']))",
        [WEIGHT, "model.train()", "model.similarity_fn_name = 'dot'"],
    ),
    "sentence transformer with a dense layer": Kind(
        SENTENCES + "from sentence_transformers.sentence_transformer.modules import Dense\n"
        "model = s.SentenceTransformer(modules=[*s.SentenceTransformer(MINI), Dense(384, 2)])",
        "model.encode('tea')",
        ["model[-1].linear.bias.data.add_(1)"],
    ),
    "cross encoder": Kind(
        SENTENCES + "model = s.CrossEncoder(RERANKER)",
        "model.rank('tea', ['milk', 'green tea'])",
        [WEIGHT, "model.train()", "model.activation_fn = torch.nn.Tanh()"],
    ),
    "tokenizer": Kind(
        HUB + "model = t.AutoTokenizer.from_pretrained(MINI)",
        "model('a ' * 600); model.decode([5]); model.pad([model('a')])\n"
        "model(['a'], text_target=['b'], padding=True, truncation=True, max_length=4)",
        ["model.padding_side = 'left'", "model.add_tokens(['oolong'])", "model.pad_token = 'a'"],
    ),
    "classifying pipeline": Kind(
        HUB + "model = t.pipeline('text-classification', RERANKER)",
        "model(['tea', 'milk'], truncation=True, batch_size=2)",
        ["model.model.config.id2label[0] = 'good'"],
    ),
    "generating pipeline": Kind(
        HUB + "net = t.GPT2LMHeadModel(t.GPT2Config(n_embd=4, n_layer=1, n_head=1)).eval()\n"
        "model = t.pipeline('text-generation', net, tokenizer=MINI)",
        "model('tea', max_new_tokens=2)",
        ["model.model.generation_config.temperature = 0.1"],
    ),
    "Whisper": Kind(
        HUB + "model = t.pipeline('automatic-speech-recognition', 'openai/whisper-tiny')",
        "options = dict(language='de', task='translate', max_new_tokens=1, num_beams=1)\n"
        "model(numpy.zeros(1600, 'float32'), return_timestamps=True, generate_kwargs=options)",
        ["model.model.generation_config.language = 'fr'"],
    ),
    "GPT-2": Kind(
        HUB + "model = t.AutoModelForCausalLM.from_pretrained('distilbert/distilgpt2')",
        GENERATE,
        ["model.generation_config.do_sample = True"],
    ),
    "Llama": Kind(
        HUB + "model = t.LlamaForCausalLM(t.LlamaConfig(vocab_size=8, **SMALL)).eval()",
        GENERATE + "; model(TOKENS, labels=TOKENS)\n"
        "model.generate(TOKENS, max_new_tokens=2, cache_implementation='static')",
        [WEIGHT, "model.generation_config.max_new_tokens = 3"],
    ),
    "T5": Kind(
        HUB + "config = t.T5Config(d_model=4, d_ff=4, num_layers=1, decoder_start_token_id=0)\n"
        "model = t.T5ForConditionalGeneration(config).eval()",
        GENERATE,
        [WEIGHT, "model.generation_config.num_beams = 2"],
    ),
    "ViT": Kind(
        HUB + "model = t.ViTModel(t.ViTConfig(image_size=16, **SMALL)).eval()",
        "model(torch.ones(1, 3, 16, 16), output_hidden_states=True)",
        ["for layer in model.modules(): layer.register_forward_hook(lambda *given: 0)"],
    ),
    "recurrent network": Kind(
        "import torch; torch.manual_seed(0); model = torch.nn.LSTM(2, 2)",
        "model(torch.ones(1, 2))",
        [WEIGHT, "model.double()", "model.requires_grad_(False)"],
    ),
    "ONNX session": Kind(
        "from huggingface_hub import hf_hub_download; import onnxruntime as o\n"
        "path = hf_hub_download('Xenova/all-MiniLM-L6-v2', 'onnx/model_quantized.onnx')\n"
        "model = o.InferenceSession(path)",
        "model.run(None, {given.name: [[1]] for given in model.get_inputs()})",
        ["model.threshold = 0.5"],
    ),
    "FAISS index": Kind(
        ROWS + "import faiss, pickle; model = faiss.IndexIVFFlat(faiss.IndexFlatL2(4), 4, 2)\n"
        "model.train(X); model.add(X)",
        "model.search(X, 1); model = pickle.loads(pickle.dumps(model))",
        ["model.nprobe = 2", "model.add(X)"],
    ),
    "spaCy rules": Kind(
        SPACY + "ruler = model.add_pipe('entity_ruler')\n"
        "ruler.add_patterns([{'label': 'CITY', 'pattern': 'Oslo'}])\n"
        "ruler.add_patterns([{'label': 'CITY', 'pattern': [{'LOWER': 'quito'}]}])",
        'list(model.pipe(["We don\'t drink 2 teas in Oslo."]))',
        [
            "ruler.add_patterns([{'label': 'CITY', 'pattern': 'Lima'}])",
            "model.vocab['tea'].is_stop = True",
            "model.vocab['#'].is_punct = False",
            "model.vocab['tea'].norm_ = 'chai'",
            "model.tokenizer.add_special_case('ab', [{'ORTH': 'a'}, {'ORTH': 'b'}])",
            "model.disable_pipe('entity_ruler')",
        ],
    ),
    "spaCy networks": Kind(
        SPACY + "model.add_pipe('tagger').add_label('N'); model.add_pipe('ner').add_label('CITY')\n"
        "model.add_pipe('attribute_ruler'); model.initialize(); model('Trained.')\n"
        "model.get_pipe('attribute_ruler').add([[{'ORTH': 'tea'}]], {'POS': 'NOUN'})\n"
        "lookups = model.add_pipe('lemmatizer', config={'mode': 'rule'}).lookups\n"
        "rules = lookups.add_table('lemma_rules', {'noun': [['a', '']]})",
        "model('We drink tea in Oslo.')",
        [
            "rules['noun'] = [['ea', '']]",
            "layers = model.get_pipe('ner').model.walk()\n"
            "next(layer for layer in layers if layer.has_param('b')).get_param('b')[0] = 7",
        ],
    ),
    "vectorizer": Kind(
        "from sklearn.feature_extraction.text import TfidfVectorizer\n"
        "model = TfidfVectorizer(stop_words=['the']).fit(['the tea', 'milk'])",
        "model.transform(['tea'])",
        ["model.fit(['coffee'])"],
    ),
    "neighbors": Kind(
        ROWS + "from sklearn import neighbors; model = neighbors.KNeighborsClassifier().fit(X, y)",
        "model.predict(X)",
        [REFIT],
    ),
    "forest": Kind(
        ROWS + "from sklearn.ensemble import RandomForestClassifier\n"
        "model = RandomForestClassifier(40, random_state=0).fit(X, y)",
        "model.predict(X); model.feature_importances_",
        ["model[-1].tree_.threshold[0] += 1", "model[-1].tree_.value[0] += 1", REFIT],
    ),
    "XGBoost": Kind(
        ROWS + "import xgboost; model = xgboost.XGBClassifier(n_estimators=2, n_jobs=1).fit(X, y)",
        "model.predict(X); model.feature_importances_",
        [REFIT],
    ),
    "LightGBM": Kind(
        ROWS + "from lightgbm import LGBMClassifier\n"
        "model = LGBMClassifier(n_estimators=2, n_jobs=1, verbose=-1).fit(X, y)",
        "model.predict(X); model.feature_importances_",
        [REFIT],
    ),
}


def keys_of(kind: Kind) -> list[list[str]]:
    """Return the keys as an argument and as a global: new, used, and after each change."""
    known = {"__name__": "__main__"}
    keys = []
    for code in (kind.make, kind.use, *kind.changes):
        exec(code, known)  # noqa: S102
        readers = Hasher(Labels(), {}), VariableHasher(Labels(), {}, "", is_strict=False)
        keys.append([reader.digest(known["model"]).hex() for reader in readers])
    return keys


if __name__ == "__main__":
    print(json.dumps({name: keys_of(kind) for name, kind in KINDS.items()}))
