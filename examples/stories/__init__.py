"""A FastAPI app that starts a task, streams its progress to the browser, and cancels it. In the folder above, run:

pip install fastapi uvicorn
greenworker worker -A stories.tasks
uvicorn stories.web:api
"""
