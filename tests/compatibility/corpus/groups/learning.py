"""Models and statistics: scikit-learn, XGBoost, LightGBM, statsmodels, SciPy."""

import lightgbm
import xgboost
from scipy import interpolate, optimize, spatial, stats
from sklearn import (
    cluster,
    compose,
    datasets,
    linear_model,
    model_selection,
    pipeline,
    preprocessing,
    svm,
)
from statsmodels.formula import api as formulas

from tests.compatibility.corpus.cases import Case, classes, normal, sales

PROBE = normal(7, 3, 4)
SCORER = lightgbm.LGBMRegressor(n_estimators=2, n_jobs=1, verbose=-1).fit(*classes(0))


def fit_pipeline(table):
    columns = compose.make_column_transformer(
        (preprocessing.OneHotEncoder(), ["shop"]), (preprocessing.StandardScaler(), ["price"])
    )
    return pipeline.make_pipeline(columns, linear_model.Ridge()).fit(table, table.sold)


def search_grid(model, grid, features, labels):
    return model_selection.GridSearchCV(model, grid, cv=2).fit(features, labels)


def load_iris(as_frame):
    return datasets.load_iris(as_frame=as_frame)


def boost(features, labels):
    return xgboost.train({"nthread": 1}, xgboost.DMatrix(features, labels), 2)


def importances(model):
    return model.feature_importances_


def score(features):
    return SCORER.predict(features)


def regress(table):
    return formulas.ols("sold ~ price + shop", table).fit()


def fit_curve(heights):
    return interpolate.CubicSpline(range(len(heights)), heights)


def nearest(tree, points):
    return tree.query(points)


def fit_distribution(sample):
    return stats.norm(*stats.norm.fit(sample))


def compare_means(first, second):
    return stats.ttest_ind(first, second)


def boosted_trees(seed):
    return xgboost.XGBRegressor(n_estimators=2, n_jobs=1).fit(*classes(seed))


CASES = [
    Case(cluster.ward_tree, lambda f, n: f(normal(n, 20, 2))),
    Case(fit_pipeline, lambda f, n: f(sales(n)), lambda model: model.predict(sales(5))),
    Case(
        search_grid,
        lambda f, n: f(svm.SVC(), {"C": [1, 9]}, *classes(n)),
        lambda search: search.decision_function(PROBE),
    ),
    Case(load_iris, lambda f, n: f(bool(n)), lambda bunch: bunch.data),
    Case(boost, lambda f, n: f(*classes(n)), lambda booster: booster.inplace_predict(PROBE)),
    Case(importances, lambda f, n: f(boosted_trees(n))),
    Case(score, lambda f, n: f(normal(n, 5, 4))),
    Case(regress, lambda f, n: f(sales(n)), lambda fitted: fitted.predict(sales(5))),
    Case(optimize.minimize, lambda f, n: f(optimize.rosen, [n, 3]), lambda found: found.x),
    Case(fit_curve, lambda f, n: f(normal(n, 6)), lambda curve: curve(2.5)),
    Case(nearest, lambda f, n: f(spatial.KDTree(normal(n, 30, 4)), PROBE)),
    Case(fit_distribution, lambda f, n: f(normal(n, 30)), lambda fitted: fitted.cdf(1)),
    Case(compare_means, lambda f, n: f(normal(n, 9), normal(5, 9)), lambda test: test.pvalue),
]
