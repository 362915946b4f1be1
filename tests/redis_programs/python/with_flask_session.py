from flask import Flask, session
from flask_session import Session
from redis import Redis
from steps import URL, same, step

app = Flask(__name__)
app.config.update(SESSION_TYPE="redis", SESSION_REDIS=Redis.from_url(URL))
Session(app)
browser = app.test_client()


@app.get("/visit")
def visit():
    session["visits"] = session.get("visits", 0) + 1
    return str(session["visits"])


@app.get("/login")
def login():
    app.session_interface.regenerate(session)
    return ""


@app.get("/logout")
def logout():
    session.clear()
    return ""


@step("sessions")
def _():
    same([browser.get("/visit").text for _ in range(3)], ["1", "2", "3"])
    same(app.test_client().get("/visit").text, "1")


@step("regenerate")
def _():
    old = browser.get_cookie("session").value
    browser.get("/login")
    same(browser.get("/visit").text, "4")
    browser.set_cookie("session", old)
    same(browser.get("/visit").text, "1")


@step("clear")
def _():
    old = browser.get_cookie("session").value
    browser.get("/logout")
    browser.set_cookie("session", old)
    same(browser.get("/visit").text, "1")
