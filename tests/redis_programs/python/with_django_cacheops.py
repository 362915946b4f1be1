import django
from django.conf import settings
from django.db import connection, models
from steps import URL, same, step

settings.configure(
    INSTALLED_APPS=["cacheops", "__main__"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHEOPS_REDIS=URL,
    CACHEOPS={"*.*": {"ops": "all", "timeout": 3600}},
)
django.setup()


class Article(models.Model):
    title = models.TextField()


with connection.schema_editor() as editor:
    editor.create_model(Article)


@step("cached queries")
def _():
    article = Article.objects.create(title="first")
    same(Article.objects.get(pk=article.pk).title, "first")
    Article.objects.update(title="unnoticed")
    same(Article.objects.get(pk=article.pk).title, "first")
    article.title = "second"
    article.save()
    same(Article.objects.get(pk=article.pk).title, "second")
